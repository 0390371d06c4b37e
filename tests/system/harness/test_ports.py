"""`free_ports` never returns the same ports twice, even to processes that call it at the same time."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from benchmarks.harness import processes
from benchmarks.harness.processes import PORTS_PER_BLOCK, ROOT, free_ports

PROGRAM = """
import sys
from benchmarks.harness.processes import free_ports
print(*(free_ports(8) for _ in range(20)), flush=True)
sys.stdin.read()
"""


def test_concurrent_processes_get_different_ports() -> None:
    programs = [
        subprocess.Popen(
            [sys.executable, "-c", PROGRAM], cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        for _ in range(3)
    ]
    found: list[int] = []
    try:
        for program in programs:
            assert program.stdout is not None
            found += map(int, program.stdout.readline().split())
        found += [free_ports(8) for _ in range(20)]
    finally:
        for program in programs:
            program.communicate(timeout=20)
    assert len(set(found)) == len(found) == 80
    assert all(first % PORTS_PER_BLOCK == 0 for first in found), "blocks never overlap"


def test_a_claim_keeps_away_a_program_that_shares_no_files_with_this_one(tmp_path) -> None:
    """Such as the tests of another user."""
    program = f"from benchmarks.harness import processes; processes.BLOCKS = [{free_ports(4)}]; processes.free_ports(4)"
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert "no free ports" in done.stderr


def test_a_block_that_is_claimed_or_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = free_ports(4), free_ports(4)
    monkeypatch.setattr(processes, "BLOCKS", [first, second])
    with pytest.raises(RuntimeError, match="no free ports"):
        free_ports(4)
    monkeypatch.setattr(processes, "_claim", lambda first: socket.socket())  # The real claims keep other workers away.
    with socket.create_server(("127.0.0.1", first + 2)):
        assert {free_ports(4) for _ in range(10)} == {second}


def test_ports_that_the_kernel_hands_to_other_programs_are_avoided(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    monkeypatch.setattr(processes, "EPHEMERAL_RANGE", tmp_path / "range")
    (tmp_path / "range").write_text("16010\t65535\n")
    assert max(free_ports(1) for _ in range(10)) + PORTS_PER_BLOCK <= 16010
    (tmp_path / "range").write_text("1024\t65535\n")
    assert free_ports(1) in processes.BLOCKS, "where none can be avoided, any will do"


def test_more_ports_than_a_block_claim_the_next_block_too(monkeypatch: pytest.MonkeyPatch) -> None:
    first = free_ports(PORTS_PER_BLOCK + 1)
    monkeypatch.setattr(processes, "BLOCKS", [first + PORTS_PER_BLOCK])
    with pytest.raises(RuntimeError, match="no free ports"):
        free_ports(1)
