"""Endpoints that stop without a word: paused by SIGSTOP, cut off from the network, asked to end. Their invocations are
taken up again by timeouts and retries, and whatever runs elsewhere does not notice."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from os import kill
from pathlib import Path

import pytest

from examples.demo import processes
from examples.demo.processes import Process
from tests.system.half_open import Proxy
from tests.system.site import Site
from tests.waiting import eventually

pytestmark = pytest.mark.slow

CUT_OFF_SECONDS_MAX = 45.0
"""A dead connection is found by keepalive within 30 s."""


@pytest.fixture
def frozen(running: Site, tmp_path: Path) -> Iterator[Site]:
    """A node, an app that will be frozen, and another app that must not notice."""
    (tmp_path / "attempts").mkdir()
    victim = running.start_endpoint("tests.system.misbehaving_app", ATTEMPTS=str(tmp_path / "attempts"))
    running.start_endpoint("tests.app")
    yield running
    if victim.is_alive():
        kill(victim.pid, signal.SIGCONT)


def runs(site: Site, name: str) -> int:
    file = site.directory / "attempts" / name
    return file.stat().st_size if file.exists() else 0


def send(site: Site, path: str, body: object) -> str:
    answer = site.client().request("POST", f"{path}/send", body)
    assert answer.status == 202, answer
    sent = answer.json()
    assert isinstance(sent, dict)
    return str(sent["invocationId"])


def result(site: Site, invocation: str, seconds: float = 30.0) -> object:
    answer = site.client(seconds).request("GET", f"/restate/invocation/{invocation}/attach")
    assert answer.status == 200, answer
    return answer.json()


def assert_others_are_fine(site: Site) -> None:
    began = time.monotonic()
    answer = site.client(seconds=10).request("POST", f"/counter/{began}/add", 1)
    assert (answer.status, answer.json()) == (200, 1)
    assert time.monotonic() - began < 8


def test_a_paused_process_loses_its_attempts_to_the_time_outs_and_is_used_again_when_it_goes_on(frozen: Site) -> None:
    victim = frozen.endpoints[0]
    invocation = send(frozen, "/frozen/takes_a_second", "paused")
    eventually(lambda: runs(frozen, "paused-second") == 1, "the step runs")
    kill(victim.pid, signal.SIGSTOP)
    late = send(frozen, "/frozen/takes_a_second", "late")

    def failures() -> set[str]:
        found = (frozen.invocation(each).last_failure for each in (invocation, late))
        return {text.partition(":")[0] for text in found}

    eventually(lambda: failures() == {"the endpoint did not suspend"}, "both were cut off")
    for _ in range(5):
        assert_others_are_fine(frozen)
    retried = frozen.invocation(invocation).attempt
    eventually(lambda: frozen.invocation(invocation).attempt > retried, "it is tried again and again")
    kill(victim.pid, signal.SIGCONT)
    first, second = result(frozen, invocation), result(frozen, late)
    assert isinstance(first, list)
    assert first[0] == 1, "what was stored before is not repeated"
    assert isinstance(second, list)


def test_a_paused_process_that_is_replaced_is_forgotten_at_once(frozen: Site) -> None:
    victim = frozen.endpoints[0]
    invocation = send(frozen, "/frozen/takes_a_second", "replaced")
    eventually(lambda: runs(frozen, "replaced-second") == 1, "the step runs")
    kill(victim.pid, signal.SIGSTOP)
    eventually(lambda: frozen.invocation(invocation).last_failure != "", "it was cut off")
    victim.kill()
    victim.start()
    assert result(frozen, invocation) == [1, runs(frozen, "replaced-second")]


def test_a_pause_within_the_time_outs_is_not_noticed(frozen: Site) -> None:
    """Nothing is repeated for it."""
    invocation = send(frozen, "/frozen/takes_a_second", "short")
    eventually(lambda: runs(frozen, "short-second") == 1, "the step runs")
    kill(frozen.endpoints[0].pid, signal.SIGSTOP)
    time.sleep(0.2)
    kill(frozen.endpoints[0].pid, signal.SIGCONT)
    assert result(frozen, invocation) == [1, 1]
    assert frozen.invocation(invocation).last_failure == ""


def test_a_paused_node_does_not_hold_the_pause_against_its_endpoints(frozen: Site) -> None:
    invocation = send(frozen, "/frozen/takes_a_second", "node")
    eventually(lambda: runs(frozen, "node-second") == 1, "the step runs")
    kill(frozen.node.pid, signal.SIGSTOP)
    time.sleep(3.0)
    kill(frozen.node.pid, signal.SIGCONT)
    assert result(frozen, invocation) == [1, 1]
    assert frozen.invocation(invocation).last_failure == ""


@pytest.mark.slow(35)
def test_a_half_open_connection_is_found_and_its_attempts_run_again(frozen: Site, tmp_path: Path) -> None:
    """Nothing comes, no FIN, no RST: the session's keepalive finds it, long before the attempt's own timeouts of a
    minute and ten would."""
    port = frozen.port + processes.PORTS_PER_NODE
    proxy = Proxy(port)
    try:
        processes.register(f"127.0.0.1:{frozen.port + 1}", f"127.0.0.1:{proxy.port}")
        invocation = send(frozen, "/hostile/slow_step", "cut")
        eventually(lambda: runs(frozen, "cut") == 1, "the step runs")
        proxy.fall_silent()
        assert_others_are_fine(frozen)
        began = time.monotonic()
        assert result(frozen, invocation, CUT_OFF_SECONDS_MAX) == 1, "the next attempt adopts the step"
        assert time.monotonic() - began < CUT_OFF_SECONDS_MAX
        assert_others_are_fine(frozen)
        assert "is lost" in frozen.node.log.read_text()
    finally:
        proxy.close()


def test_an_endpoint_that_is_asked_to_end_finishes_its_steps_and_suspends_what_waits(frozen: Site) -> None:
    """SIGTERM: no step is cut off, so none is repeated."""
    stepping = send(frozen, "/frozen/takes_a_second", "drained")
    waiting = send(frozen, "/frozen/rests", "drained-rest")
    eventually(lambda: runs(frozen, "drained-second") == 1, "the step runs")
    eventually(lambda: frozen.invocation(waiting).journal_size > 1, "the other waits")
    victim: Process = frozen.endpoints[0]
    victim.stop()
    assert not victim.is_alive()
    victim.start()
    assert result(frozen, stepping) == [1, 1]
    assert result(frozen, waiting) == 1
