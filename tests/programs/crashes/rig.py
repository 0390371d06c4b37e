"""A real node and a real app on virtual time, whose connection can be cut at any boundary.

A *boundary* lies before each frame in either direction, after each flush of frames, before each job of the node's disk,
and after each line of the ledger. A run is deterministic, so a number identifies a boundary.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any

from holdfast.codec import Codec
from holdfast_partition_processor.invoker.attempt.options import InvokerOptions
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.machine.invocation.spills import read_queues
from holdfast_partition_processor.tables.memory_store import MemoryStore
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType, encode_frame, split_frames
from tests.programs.pairs.rig import Rig, _Node
from tests.programs.pairs.scenario import Scenario
from tests.programs.pairs.virtual_loop import VirtualLoop

NETWORK_SECONDS, SYNC_SECONDS = 0.001, 0.005
SLOW_SYNC_SECONDS = 0.1
POLL_SECONDS = 0.1


class CrashRig(Rig):
    def __init__(
        self,
        loop: VirtualLoop,
        *,
        replays: bool = False,
        spills: bool = False,
        sync_seconds: float = SYNC_SECONDS,
        codec: Codec | None = None,
    ) -> None:
        """With ``replays``, each wait suspends the handler. With ``spills``, each attempt passes a stored queue."""
        self._options = InvokerOptions(head_calls_max=0) if spills else InvokerOptions()
        self.boundaries: list[str] = []
        """Descriptions of those that were passed since `cut_at`, up to the cut."""
        self.cut: asyncio.Future[None] = loop.create_future()
        self.queues_seen: set[str] = set()
        self._cut_at: int | None = None
        self._is_connected = True
        self._in_transit: deque[Callable[[], None]] = deque()
        scenario = Scenario(
            seed=1, partitions=1, sync_seconds=sync_seconds, has_codec=False, inactivity_seconds=0 if replays else 60,
            scope_at_once=0, versions=(), schedules=(), timeline=(),
        )  # fmt: skip
        super().__init__(loop, scenario, codec)
        self.app.exchange = self._send_flushes

    def cut_at(self, boundary: int | None) -> None:
        """Count the boundaries from now on, and let no frame pass after this one."""
        self.boundaries, self._cut_at = [], boundary

    def pass_boundary(self, description: str) -> None:
        if self.cut.done():
            return
        if len(self.boundaries) == self._cut_at:
            self._is_connected = False
            self.cut.set_result(None)
        self.boundaries.append(description)

    async def lose(self, *, node: bool, app: bool, seconds: float) -> None:
        """Kill these processes, and start them again after a time. No frame passes until `reconnect`."""
        if node:
            self._node_is_up.clear()
            self._node.end()
            self.app.disconnect()
        if app:
            self.app.is_away = True
            self.kill_app()
        await asyncio.sleep(seconds)
        self.app.come_back()
        if node:
            self._start_node()

    def reconnect(self) -> None:
        self._is_connected = True
        self._wake()

    def has_ended(self, invocation_id: str) -> bool:
        return any(each.id == invocation_id and each.ended < math.inf for each in self.invocations())

    async def until_all_have_ended(self) -> None:
        """Wait for all invocations, also for a failure handler that the end of another starts."""
        polls = 0
        while polls < 2:
            await asyncio.sleep(POLL_SECONDS)
            polls = polls + 1 if all(each.ended < math.inf for each in self.invocations()) else 0

    def _create_node(self) -> _Node:
        node = _NodeOfCluster(self.clock, self._disk, self.app, self._failed, self._scenario, self._rng, self._tables)
        node.invoker_options = self._options
        node.process._job_seconds = self._begin_job
        return node

    def _tables(self, partition: int) -> MemoryStore:
        self._store = MemoryStore()
        return self._store

    def _check_queues(self) -> None:
        """Note the kinds of stored queues, and fail if their rows contradict each other."""
        if self._node_is_up.is_set():
            self.queues_seen.update("absent" if each.name.awaits_app else "long" for each in read_queues(self._store))
            assert not (self.queues_seen and self.queue_faults()), self.queue_faults()

    def _begin_job(self, worker: str) -> float:
        self._check_queues()
        self.pass_boundary(f"before a job of {worker}")
        return self._scenario.sync_seconds

    # ------------------------------------------------------------ the connection

    def _send_flushes(self) -> bool:
        if self._is_connected:
            for served in self.app._served.values():
                self._send(served.node, "the app", served.session.receive)
                self._send(served.session, "the node", partial(self._receive_in_node, served.node))
        return False

    def _receive_in_node(self, session: Any, flush: bytes) -> None:
        self._node.process.run(partial(session.receive, flush))

    def _send(self, sender: Any, receiver: str, receive: Callable[[bytes], None]) -> None:
        while (flush := sender.take()) is not None:
            self._in_transit.append(partial(self._deliver, flush, receiver, receive))
            self._loop.call_later(NETWORK_SECONDS, lambda: self._in_transit.popleft()())  # Equal timers have no order.

    def _deliver(self, data: bytes, receiver: str, receive: Callable[[bytes], None]) -> None:
        """Deliver the frames of a flush that precede the cut."""
        if not self._is_connected:
            return
        flush, arrived = ep.SessionFlush.FromString(data), ep.SessionFlush()
        for stream, piece in zip(flush.stream_ids, flush.frames, strict=True):
            for code, flags, body in split_frames(piece):
                self.pass_boundary(f"before {MessageType(code).name} reaches {receiver}")
                if self._is_connected:
                    arrived.stream_ids.append(stream)
                    arrived.frames.append(encode_frame(code, body, flags))
        receive(data if self._is_connected else arrived.SerializeToString())
        self.pass_boundary(f"after a flush has reached {receiver}")
        self._wake()


class _NodeOfCluster(_Node):
    """It tells apps the id of its cluster, which transaction steps need."""

    invoker_options: InvokerOptions

    def _create_invoker(self, host: Any) -> Invoker:
        return Invoker(
            host,
            self._sessions,
            lambda: self._catalog,
            self.invoker_options,
            rng=self._rng,
            endpoints=self._sessions,
            cluster_id=lambda: self._cluster_id,
        )


def commits_in_a_row(service: Any, handler: Any, codec: Codec | None = None) -> int:
    """Return the latency of an undisturbed call, in syncs that take far longer than all else together."""

    async def count() -> int:
        loop = asyncio.get_running_loop()
        with closing(CrashRig(loop, sync_seconds=SLOW_SYNC_SECONDS, codec=codec)) as rig:
            await rig.deploy([service], take_over=False)
            await asyncio.sleep(10 * SLOW_SYNC_SECONDS)  # The node finishes its own writes.
            started = loop.time()
            await rig.client.call(handler)
            return round((loop.time() - started) / SLOW_SYNC_SECONDS)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(count())
