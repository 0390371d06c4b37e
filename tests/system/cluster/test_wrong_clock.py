"""A real node that restarts with a wrong clock leads partitions and takes calls without moving a timer."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Machine, serving
from tests.cluster.real_node import run_cli
from tests.system.harness.wrong_clock import WrongClock
from tests.waiting import eventually

HOUR = 3_600
CALLS = 12


@pytest.mark.slow(25)
@pytest.mark.timeout(400)
@pytest.mark.parametrize("ahead_seconds", [2 * HOUR, pytest.param(-2 * HOUR, marks=pytest.mark.long)])
@pytest.mark.long
def test_a_wrong_clock_at_boot_moves_no_timer(tmp_path: Path, ahead_seconds: int) -> None:
    clock = WrongClock(tmp_path / "clock")
    wrong = Machine(environment={"PYTHONPATH": str(clock.directory)})
    with serving("tests.app", tmp_path, (Machine(), Machine(), wrong)) as (cluster, _):
        client = Client(cluster.http[2:], time.monotonic() + 360)

        def set_timers(batch: str) -> None:
            for number in range(CALLS):
                for path, seconds in (("/greeter/nap/send", HOUR), ("/greeter/nap/send?delay=1h", 0)):
                    key = f"{batch}-{number}-{seconds}"
                    assert client.request("POST", path, seconds, idempotency_key=key).status == 202

        def troubles() -> set[tuple[str, str]]:
            status = run_cli("status", "--json", "--address", cluster.grpc[2]).json
            return {(each["kind"], each["subject"]) for each in status["troubles"]}

        began = time.time()
        set_timers("before")
        cluster.nodes[2].stop()
        clock.set(ahead_seconds)
        cluster.nodes[2].start()
        eventually(lambda: cluster.led_by(2), "the node leads again", 120)
        set_timers("after")
        for number in range(CALLS):  # Each partition fires its overdue timers before these.
            assert client.request("POST", "/greeter/nap", 0.05, idempotency_key=f"short-{number}").status == 200

        earliest = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(began - 2))
        query = f"SELECT count(*) AS n FROM sys_invocation WHERE status != 'completed' AND created_at > '{earliest}'"
        assert run_cli("sql", query, "--json", "--address", cluster.grpc[2]).json["rows"] == [{"n": 4 * CALLS}]
        eventually(lambda: ("clock_skew", "node-3") in troubles(), "the skew is reported")
        clock.set(0)
        eventually(lambda: ("clock_skew", "node-3") not in troubles(), "the skew has ended")
