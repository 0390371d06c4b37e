"""Steps that take longer than their handler's timeouts: they run once, operators can end them, and a process that does
not go on with them is found all the same."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from os import kill
from pathlib import Path
from typing import Any

import pytest

from holdfast_proto import admin_pb2
from tests.system.site import Site, create
from tests.waiting import eventually

pytestmark = pytest.mark.slow

LONGER_SECONDS = 6.0
"""Than inactivity_timeout and abort_timeout of the service, with a second for the node's next look at each."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """One node and one app for all of this module."""
    with create(tmp_path_factory.mktemp("steps")) as made:
        made.start_node()
        made.start_endpoint("tests.system.misbehaving_app", ATTEMPTS=str(made.directory))
        yield made


def send(site: Site, key: str, handler: str, seconds: float) -> str:
    answer = site.client().request("POST", f"/impatient/{key}/{handler}/send", seconds)
    assert answer.status == 202, answer
    sent = answer.json()
    assert isinstance(sent, dict)
    return str(sent["invocationId"])


def result(site: Site, invocation: str) -> object:
    answer = site.client(30).request("GET", f"/restate/invocation/{invocation}/attach")
    assert answer.status == 200, answer
    return answer.json()


def runs(site: Site, key: str) -> int:
    file: Path = site.directory / key
    return file.stat().st_size if file.exists() else 0


def test_a_step_at_work_is_not_taken_for_a_stuck_handler(site: Site) -> None:
    """Nor is one that an earlier attempt recorded already, which the node can't see begin."""
    sent = {
        handler: send(site, handler, handler, LONGER_SECONDS)
        for handler in ("works", "works_in_thread", "works_at_the_second_try")
    }
    assert {handler: result(site, invocation) for handler, invocation in sent.items()} == {
        "works": 1,
        "works_in_thread": 1,
        "works_at_the_second_try": 3,  # failed, then counted twice in one execution
    }
    assert site.invocation(sent["works"]).last_failure == ""


def test_a_handler_that_hangs_outside_of_its_steps_is_cut_off(site: Site) -> None:
    assert result(site, send(site, "hangs", "hangs_outside_of_steps", 60.0)) == 2


def test_a_process_that_stops_in_the_middle_of_a_step_is_found(site: Site) -> None:
    invocation = send(site, "stops", "works", LONGER_SECONDS)
    eventually(lambda: runs(site, "stops") == 1, "the step runs")
    time.sleep(3.5)  # it has shown by now that it is at work
    assert site.invocation(invocation).last_failure == ""
    victim = site.endpoints[0]
    kill(victim.pid, signal.SIGSTOP)
    try:
        eventually(lambda: "no frame for" in site.invocation(invocation).last_failure, "it is cut off")
    finally:
        kill(victim.pid, signal.SIGCONT)
    assert result(site, invocation) == runs(site, "stops")


ENDS: dict[str, Callable[[Any, admin_pb2.InvocationRequest], Any]] = {
    "cancel": lambda admin, request: admin.CancelInvocation(request, timeout=10),
    "kill": lambda admin, request: admin.KillInvocation(request, timeout=10),
}


@pytest.mark.parametrize("end", ENDS)
def test_who_ends_an_invocation_does_not_wait_for_its_step(site: Site, end: str) -> None:
    invocation = send(site, end, "works", 3600.0)
    eventually(lambda: runs(site, end) == 1, "the step runs")
    following = send(site, end, "works", 0.0)
    with site.admin() as admin:
        ENDS[end](admin, admin_pb2.InvocationRequest(id=invocation))
    assert result(site, following) == 2, "the object is free"


def test_a_pause_waits_for_a_step_no_longer_than_for_a_stuck_handler(site: Site) -> None:
    invocation = send(site, "pause", "works", 3600.0)
    eventually(lambda: runs(site, "pause") == 1, "the step runs")
    with site.admin() as admin:
        admin.PauseInvocation(admin_pb2.InvocationRequest(id=invocation), timeout=10)
        eventually(lambda: site.invocation(invocation).status == admin_pb2.PAUSED, "it is paused")
        admin.KillInvocation(admin_pb2.InvocationRequest(id=invocation), timeout=10)
