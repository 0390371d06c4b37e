"""A step that outlasts its handler's timeouts runs once and can be ended, but a stuck process is still detected."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator

import pytest

from holdfast_proto import admin_pb2
from tests.shared_nodes import shared
from tests.system.apps import misbehaving_app
from tests.system.apps.misbehaving_app import release, runs
from tests.system.harness.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow

BEYOND_TIMEOUTS_SECONDS = 5.0
"""The inactivity and abort timeouts of the object `impatient`, plus a second for the node's next check of each."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with create(tmp_path_factory.mktemp("steps")) as site:
        site.start_node()
        misbehaving_app.start(site)
        yield shared(site, site.address)


def start_step(site: Site, key: str, handler: str = "long_step") -> str:
    """Send a call, wait until its step runs, and return the invocation's id."""
    invocation = site.send(f"/impatient/{key}/{handler}")
    eventually(lambda: runs(site, key), "the step runs")
    return invocation


def test_a_running_step_is_not_mistaken_for_a_stuck_handler(site: Site) -> None:
    """That includes a retried step, whose command is in the journal already, so that its start sends no frame."""
    handlers = ("long_step", "long_step_in_thread", "long_step_after_retry")
    invocations = {handler: start_step(site, handler, handler) for handler in handlers}
    time.sleep(BEYOND_TIMEOUTS_SECONDS)
    for handler, invocation in invocations.items():
        release(site, handler)
        assert site.result(invocation) == runs(site, handler) == 1
    assert site.invocation(invocations["long_step"]).last_failure == ""
    assert "no frame for" not in site.invocation(invocations["long_step_after_retry"]).last_failure


def test_a_handler_that_hangs_outside_of_a_step_is_aborted_and_retried(site: Site) -> None:
    assert site.call("/impatient/hang/hang_once_outside_of_steps") == 2


def test_a_process_that_freezes_during_a_step_is_detected(site: Site) -> None:
    invocation = start_step(site, "freeze")
    time.sleep(3.5)  # by then the app has reported that the step is still running
    assert site.invocation(invocation).last_failure == ""
    app = site.endpoints[0]
    os.kill(app.pid, signal.SIGSTOP)
    try:
        eventually(lambda: "no frame for" in site.invocation(invocation).last_failure, "the attempt times out")
    finally:
        os.kill(app.pid, signal.SIGCONT)
    release(site, "freeze")
    assert 1 <= site.result(invocation) <= runs(site, "freeze")


@pytest.mark.parametrize("method", ["CancelInvocation", "KillInvocation"])
def test_ending_an_invocation_does_not_wait_for_its_step(site: Site, method: str) -> None:
    invocation = start_step(site, method)
    queued = site.send(f"/impatient/{method}/short_step")
    with site.admin() as admin:
        getattr(admin, method)(admin_pb2.InvocationRequest(id=invocation), timeout=60)
    assert site.result(queued) == 2, "the object is free"


def test_a_pause_waits_for_a_step_only_until_the_abort_timeout(site: Site) -> None:
    invocation = start_step(site, "pause")
    with site.admin() as admin:
        admin.PauseInvocation(admin_pb2.InvocationRequest(id=invocation), timeout=60)
    eventually(lambda: site.invocation(invocation).status == admin_pb2.PAUSED, "the invocation is paused")
    site.kill_invocation(invocation)
