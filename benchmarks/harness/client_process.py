"""A Python client in a process of its own, which keeps a number of runs in flight at one node.

Each line of its input names a workload and that number. It answers with the latencies of the runs that have ended since
the previous line. For the number 0 it first waits for the last run. A failed run ends the process.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import uvloop

from benchmarks.harness.loads import LoadFailed
from benchmarks.harness.workloads import PROGRAMS
from holdfast import Client

RAMP_SECONDS = 0.2
"""The first runs begin within this time. Runs that begin together stay together, in batches that real traffic lacks."""
SKUS = 10_000
"""So many that even the checkouts of a large cluster rarely queue at one object."""


class ClientProcess:
    def __init__(self, python: Path, address: str, environment: Mapping[str, str]) -> None:
        self._process = subprocess.Popen(
            [python, "-m", __name__, address],
            cwd=Path(__file__).parents[2],
            env={**os.environ, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.pid = self._process.pid

    def set_load(self, workload: str, in_flight: int) -> None:
        """Call `read_latencies` next."""
        print(workload, in_flight, file=self._process.stdin, flush=True)

    def read_latencies(self) -> list[float]:
        """Return them in seconds of the client's clock. Raises LoadFailed."""
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise LoadFailed("a client has failed, and has printed its error")
        return list(json.loads(line))

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


async def _follow_input(address: str) -> None:
    latencies: list[float] = []
    callers: list[asyncio.Task[None]] = []
    workload, in_flight = "", 0

    async def keep_calling() -> None:
        await asyncio.sleep(random.uniform(0, RAMP_SECONDS))
        while in_flight:
            run, began = PROGRAMS[workload].new_run(SKUS), time.monotonic()
            await client.call_by_name(run.service, run.handler, json.loads(run.body), key=run.key)
            latencies.append(time.monotonic() - began)

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with Client(address) as client, asyncio.TaskGroup() as group:
        async for line in lines:
            workload, number = line.decode().split()
            in_flight = int(number)
            callers += [group.create_task(keep_calling()) for _ in range(in_flight - len(callers))]
            while callers and not in_flight:
                await callers.pop()
            print(json.dumps(latencies), flush=True)
            latencies.clear()
        in_flight = 0


if __name__ == "__main__":
    uvloop.run(_follow_input(sys.argv[1]))
