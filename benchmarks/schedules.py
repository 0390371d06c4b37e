"""Measures the cost of very many schedules, and a node's behaviour when many are due at the same moment.

The node runs in this process, with fdatasync on, and the app in another. The schedules are created, and later a tenth
of them is due at once, as at midnight:

made       schedules created per second, until all have their next due time
memory     the node's anonymous memory per schedule, after a write-back
runs       runs completed per second when many are due at once
share      p99 of the CPU time that schedules take in one loop iteration, which delays other work
iteration  p99 of the CPU time of the whole loop iteration, including the runs themselves
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import ParamSpec, TypeVar

from holdfast_proto.wall_clock import wall_clock_ms

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.process_usage import private_mib
from benchmarks.harness.report import Row
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_cluster.node.server import GC_THRESHOLDS
from holdfast_partition_processor.catalog.schedule_options import read_schedule
from holdfast_partition_processor.leader.timers import TimerService
from holdfast_partition_processor.machine.state_machine import _APPLY
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import HandlerType, PutSchedule, ScheduleFired
from holdfast_partition_processor.model.ids import partition_of_id, schedule_id
from holdfast_proto import endpoint_pb2 as ep

P = ParamSpec("P")
R = TypeVar("R")

ROOT = Path(__file__).resolve().parents[1]
MADE_AT_ONCE = 200
SHARE_DUE = 10
"""One in this many schedules is due soon."""
WARM_UP = 100
WRITE_BACK_SECONDS = 3.0
SECONDS_MAX = 600.0
DAY_MS = 86_400_000

APP = """
import asyncio
from holdfast import Context, Endpoint, Service
nightly = Service("nightly")
@nightly.handler
async def run(ctx: Context, n: int) -> int:
    return n
async def main():
    async with Endpoint([nightly]).running("127.0.0.1:0") as port:
        print(port, flush=True)
        await asyncio.Event().wait()
asyncio.run(main())
"""


class LoopProfiler:
    """Measures the CPU time of each loop iteration, and the part of it that schedules take."""

    def __init__(self) -> None:
        self._taken: list[float] = []
        self._schedules = [0.0]
        self._running = True
        self._last = time.thread_time()
        self._restore = (TimerService._take_due, _APPLY[ScheduleFired], _APPLY[PutSchedule])
        TimerService._take_due = self._timed(TimerService._take_due)  # type: ignore[method-assign]
        for command in (ScheduleFired, PutSchedule):
            _APPLY[command] = self._timed(_APPLY[command])
        asyncio.get_running_loop().call_soon(self._on_iteration)

    def _timed(self, work: Callable[P, R]) -> Callable[P, R]:
        def timed(*args: P.args, **kwargs: P.kwargs) -> R:
            started = time.thread_time()
            try:
                return work(*args, **kwargs)
            finally:
                self._schedules[-1] += time.thread_time() - started

        return timed

    def _on_iteration(self) -> None:
        now = time.thread_time()
        self._taken.append(now - self._last)
        self._schedules.append(0.0)
        self._last = now
        if self._running:
            asyncio.get_running_loop().call_soon(self._on_iteration)

    def stop(self) -> tuple[float, float]:
        """Return the p99, in milliseconds, of the total and the schedules' time in iterations with schedule work."""
        self._running = False
        TimerService._take_due, _APPLY[ScheduleFired], _APPLY[PutSchedule] = self._restore  # type: ignore[method-assign]
        busy = [(whole, share) for whole, share in zip(self._taken, self._schedules, strict=False) if share]
        whole, share = (sorted(each)[int(len(busy) * 0.99)] * 1e3 for each in zip(*busy, strict=True))
        return whole, share


@asynccontextmanager
async def running(directory: Path) -> AsyncIterator[Node]:
    node = await Node.start(load(None, {}, {"node.data_dir": str(directory), "listen.port_base": 0}))
    app = await asyncio.create_subprocess_exec(sys.executable, "-c", APP, stdout=asyncio.subprocess.PIPE)
    assert app.stdout is not None
    try:
        await node.deployment_admin.register(f"127.0.0.1:{int(await app.stdout.readline())}")
        yield node
    finally:
        app.terminate()
        await app.wait()
        await node.stop()


async def make(node: Node, numbers: range, due_ms: int) -> None:
    """Create schedules that are due at ``due_ms``. If that is a whole minute, half of them use cron expressions."""
    slots = asyncio.Semaphore(MADE_AT_ONCE)
    partitions = len(node.processors)
    for number in numbers:
        given = ep.Schedule(name=f"customer-{number}", handler="run", input=b"%d" % number)
        if number % 2 and due_ms % 60_000 == 0:
            moment = time.gmtime(due_ms / 1000)
            given.cron = f"{moment.tm_min} {moment.tm_hour} * * *"
        else:
            given.every_ms, given.start_ms = DAY_MS, due_ms
        spec = read_schedule(given, "nightly", HandlerType.SERVICE, in_code=False)
        key = schedule_id(spec.name)
        await slots.acquire()
        node.processors[partition_of_id(key, partitions)].submit(PutSchedule(key, spec), slots.release)
    for _ in range(MADE_AT_ONCE):
        await slots.acquire()
    while unplanned(node):  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.2)


def unplanned(node: Node) -> bool:
    """Whether there is a schedule whose next due time is not known yet: its timer is due."""
    now = wall_clock_ms()
    timers = (next(iter(each.storage.scan(t.TIMERS, b"", limit=1)), None) for each in node.processors.values())
    return any(first is not None and int.from_bytes(first[0][:8], "big") <= now for first in timers)


def succeeded(node: Node) -> int:
    return sum(each.counts.succeeded for each in node.processors.values())


async def measure(count: int, soon: bool, directory: Path, show: Callable[[Row], None]) -> None:
    async with running(directory) as node:
        later_ms = (int(time.time()) // 60 * 60 + DAY_MS // 2_000) * 1_000
        await make(node, range(WARM_UP), later_ms)  # Warm-up, so that one-time allocations are not counted.
        await asyncio.sleep(WRITE_BACK_SECONDS)
        gc.collect()
        gc.freeze()
        due, first = count // SHARE_DUE, WARM_UP + count // SHARE_DUE
        before, started = private_mib(os.getpid()), time.perf_counter()
        profiler = LoopProfiler()
        await make(node, range(first, WARM_UP + count), later_ms)
        took = time.perf_counter() - started
        seconds = int(time.time() + 10 + 2 * took / SHARE_DUE)  # By then all schedules are certainly created.
        due_ms = seconds * 1_000 if soon else (seconds // 60 + 1) * 60_000
        await make(node, range(WARM_UP, first), due_ms)
        show(Row("made", count, count / (time.perf_counter() - started), "/s"))
        show(Row("share while they are made", count, profiler.stop()[1], "ms", "<= 5 ms"))
        await asyncio.sleep(WRITE_BACK_SECONDS)
        gc.collect()
        show(Row("memory", count, (private_mib(os.getpid()) - before) * 1024 / count, "KiB each"))

        await asyncio.sleep(max(0.0, due_ms / 1000 - time.time() - 0.2))
        profiler = LoopProfiler()
        deadline = time.monotonic() + SECONDS_MAX
        while succeeded(node) < due and time.monotonic() < deadline:  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.02)
        took = time.time() - due_ms / 1000
        iteration, share = profiler.stop()
        show(Row("share when many are due", due, share, "ms", "<= 5 ms"))
        show(Row("iteration when many are due", due, iteration, "ms"))
        show(Row("runs", succeeded(node), due / took, "/s"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--schedules", type=int, default=100_000, metavar="N", help="how many (100,000)")
    parser.add_argument("--soon", action="store_true", help="without cron lines, which are due at whole minutes")
    options = parser.parse_args()

    gc.set_threshold(*GC_THRESHOLDS)  # as in a node's own process
    (ROOT / ".bench").mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=ROOT / ".bench", prefix="schedules-") as directory:
        asyncio.run(measure(options.schedules, options.soon, Path(directory), lambda row: row.show(options.json)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
