"""The coordination's leader is paused under load for longer than an election takes, and then resumes.

Without the guard, pysyncobj loses 64 to 512 acknowledged changes in this situation.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process, free_ports

PAUSES = int(os.environ.get("HOLDFAST_PAUSES", "2"))
PAUSE_SECONDS = 5.5
WAIT_SECONDS_MAX = 60.0


@pytest.fixture
def voters(tmp_path: Path) -> Iterator[list[Process]]:
    port = free_ports(3)
    nodes = ",".join(f"n{number}=127.0.0.1:{port + number}" for number in range(3))
    voters = []
    for number in range(3):
        name = f"n{number}"
        program = [sys.executable, "-m", "tests.cluster.coordination.writing_voter", str(tmp_path / name), name, nodes]
        voters.append(Process(name, program, tmp_path / f"{name}.log"))
    try:
        for voter in voters:
            voter.start()
        yield voters
    finally:
        for voter in voters:
            voter.kill()


def lines(voter: Process) -> list[str]:
    voter.check_alive()
    return voter.log.read_text().splitlines()


def leader(voters: list[Process], since: float) -> Process:
    """Wait for a voter to become the leader after ``since``, and return the latest one."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while time.monotonic() < deadline:
        terms = [(float(line.split()[1]), voter) for voter in voters for line in lines(voter) if line[:6] == "leads "]
        if terms and max(terms, key=lambda term: term[0])[0] > since:
            return max(terms, key=lambda term: term[0])[1]
        time.sleep(0.1)
    raise TimeoutError("no voter became the leader")


def outcome(voter: Process) -> dict[str, object]:
    voter.stop()
    return dict(json.loads(next(line for line in voter.log.read_text().splitlines() if line.startswith("{"))))


@pytest.mark.slow(20)
@pytest.mark.long
def test_a_paused_leader_loses_no_acknowledged_change(voters: list[Process]) -> None:
    since = 0.0
    for _ in range(PAUSES):
        paused = leader(voters, since)
        time.sleep(0.5)  # under load
        since = time.monotonic()
        os.kill(paused.pid, signal.SIGSTOP)
        time.sleep(PAUSE_SECONDS)
        os.kill(paused.pid, signal.SIGCONT)
    leader(voters, since)
    time.sleep(2)  # for the last paused voter to catch up
    found = [outcome(voter) for voter in voters]
    acknowledged = {change for one in found for change in one["acknowledged"]}  # type: ignore[attr-defined]
    applied: dict[str, str] = {}
    for one in found:
        for version, change in one["applied"].items():  # type: ignore[attr-defined]
            assert applied.setdefault(version, change) == change, f"two changes made version {version}"
    assert len(acknowledged) > 10 * PAUSES, "the load was too light"
    print(f"{len(acknowledged)} acknowledged, {len(applied)} applied")
    assert not acknowledged - set(applied.values()), "acknowledged, and lost"
