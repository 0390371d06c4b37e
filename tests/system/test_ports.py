"""`free_ports` never returns the same ports twice, even to processes that call it at the same time."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

from examples.demo import processes
from examples.demo.processes import PORTS_PER_BLOCK, ROOT, free_ports

PROGRAM = """
import sys
from examples.demo.processes import free_ports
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


def test_a_block_that_is_claimed_or_in_use_is_skipped(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    first, second = free_ports(4), free_ports(4)
    monkeypatch.setattr(processes, "BLOCKS", [first, second])
    with pytest.raises(RuntimeError, match="no free ports"):
        free_ports(4)
    # In a new directory of claims both blocks are unclaimed, while the real claims still keep other workers away.
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with socket.socket() as used:
        used.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # an earlier test may have left it in TIME_WAIT
        used.bind(("127.0.0.1", first + 2))
        used.listen()
        assert free_ports(4) == second
