"""An endpoint is paused by SIGSTOP, cut off from the network, or asked to stop. Timeouts and retries resume its
invocations, and calls to other endpoints are not affected."""

from __future__ import annotations

import os
import signal
import time
from uuid import uuid4

import pytest

from benchmarks.harness import processes
from tests.system.apps import misbehaving_app
from tests.system.apps.misbehaving_app import release, runs
from tests.system.harness.half_open import Proxy
from tests.system.harness.site import Site
from tests.waiting import eventually

pytestmark = pytest.mark.slow

BEYOND_TIMEOUTS_SECONDS = 4.0
"""Longer than the inactivity and abort timeouts of the service `frozen` together."""


@pytest.fixture
def app(running: Site) -> processes.Process:
    return misbehaving_app.start(running)


def start_step(site: Site, path: str, name: str) -> str:
    """Send a call of `two_steps`, wait until its second step runs, and return the invocation's id."""
    invocation = site.send(path, name)
    eventually(lambda: runs(site, name), "the step runs")
    return invocation


def assert_other_endpoint_works(site: Site) -> None:
    assert site.call(f"/counter/{uuid4().hex}/add", 1) == 1


def test_attempts_in_a_paused_process_time_out_and_finish_when_it_continues(running: Site, app) -> None:
    running.start_endpoint("tests.app")
    early = start_step(running, "/frozen/two_steps", "early")
    os.kill(app.pid, signal.SIGSTOP)
    late = running.send("/frozen/two_steps", "late")

    def failures() -> set[str]:
        return {running.invocation(each).last_failure.partition(":")[0] for each in (early, late)}

    eventually(lambda: failures() == {"the endpoint did not suspend"}, "both attempts time out")
    for _ in range(5):
        assert_other_endpoint_works(running)
    attempt = running.invocation(early).attempt
    eventually(lambda: running.invocation(early).attempt > attempt, "the invocation is retried again")
    release(running, "early")
    release(running, "late")
    os.kill(app.pid, signal.SIGCONT)
    assert running.result(early)[0] == 1, "the recorded step did not run again"
    assert len(running.result(late)) == 2


@pytest.mark.long
def test_an_invocation_resumes_when_a_paused_process_is_replaced(running: Site, app) -> None:
    invocation = start_step(running, "/frozen/two_steps", "step")
    os.kill(app.pid, signal.SIGSTOP)
    eventually(lambda: running.invocation(invocation).last_failure, "the attempt times out")
    app.kill()
    release(running, "step")
    app.start()
    assert running.result(invocation) == [1, runs(running, "step")]


@pytest.mark.long
def test_a_pause_shorter_than_the_abort_timeout_repeats_nothing(running: Site, app) -> None:
    invocation = start_step(running, "/frozen/two_steps_patiently", "step")
    os.kill(app.pid, signal.SIGSTOP)
    time.sleep(1.0)  # longer than the inactivity timeout
    release(running, "step")
    os.kill(app.pid, signal.SIGCONT)
    assert running.result(invocation) == [1, 1]
    assert running.invocation(invocation).last_failure == ""


def test_a_step_that_holds_the_gil_is_left_alone_while_its_timeout_runs(running: Site, app) -> None:
    invocation = start_step(running, "/frozen/solve", "step")
    assert running.result(invocation) == 1
    assert running.invocation(invocation).last_failure == ""


@pytest.mark.long
def test_a_pause_of_the_node_does_not_count_towards_the_timeouts_of_an_attempt(running: Site, app) -> None:
    invocation = start_step(running, "/frozen/two_steps", "step")
    os.kill(running.node.pid, signal.SIGSTOP)
    release(running, "step")
    time.sleep(BEYOND_TIMEOUTS_SECONDS)
    os.kill(running.node.pid, signal.SIGCONT)
    assert running.result(invocation) == [1, 1]
    assert running.invocation(invocation).last_failure == ""


@pytest.mark.slow(35)
@pytest.mark.long
def test_a_half_open_connection_is_detected_and_its_attempts_are_retried(running: Site, app) -> None:
    """No data, FIN or RST arrives. The session's keepalive detects that after 30 s, before the attempt times out."""
    running.start_endpoint("tests.app")
    proxy = Proxy(running.port + processes.PORTS_PER_NODE)
    try:
        processes.register(f"127.0.0.1:{running.port + 1}", f"127.0.0.1:{proxy.port}")
        invocation = start_step(running, "/misbehaving/two_steps", "step")
        proxy.fall_silent()
        release(running, "step")
        assert_other_endpoint_works(running)
        assert running.result(invocation) == [1, 1], "the next attempt adopts the step"
        assert_other_endpoint_works(running)
        assert "is lost" in running.node.log.read_text()
    finally:
        proxy.close()


def test_sigterm_lets_running_steps_finish_and_suspends_waiting_handlers(running: Site, app) -> None:
    in_step = start_step(running, "/misbehaving/two_steps", "step")
    sleeping = running.send("/misbehaving/sleep_then_step", "sleep")
    eventually(lambda: running.invocation(sleeping).journal_size > 1, "the second handler sleeps")
    os.kill(app.pid, signal.SIGTERM)
    time.sleep(0.5)  # an app that did not wait for its steps would exit meanwhile
    assert app.is_alive()
    release(running, "step")
    eventually(lambda: not app.is_alive(), "the app exits")
    app.start()
    assert running.result(in_step) == [1, 1]
    assert running.result(sleeping) == 1
