"""The checkpointer that the adapter gives to the graphs inside a step."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Awaitable, Generator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
)

from holdfast import RetryableError, TerminalError
from holdfast.adapters import increment_limits
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE
from holdfast.agents._recording.values import decode, encode
from holdfast.agents.langgraph._internals import STATUS_CHANNELS, runs_in_thread
from holdfast.agents.langgraph._nested_progress import NestedProgress
from holdfast.errors import FinalError

STEP_NAMESPACE = "step:0"
"""The ``checkpoint_ns`` in every step. It is constant, so the ids of interrupts are the same in each execution."""
_TOOL_RESULTS = "tool results"
"""Takes the place of a checkpoint's id among the writes."""
MAY_BLOCK: ContextVar[bool] = ContextVar("holdfast_may_block", default=False)
"""Whether the step's function runs in a thread, so that the event loop does not wait for it."""
THREAD_WAIT_SECONDS_MAX = 10.0
"""Longest wait of a thread for a checkpoint to be durable. It may hold a lock for which the event loop is waiting."""

_logger = logging.getLogger("holdfast.agents")


class NestedCheckpoints(BaseCheckpointSaver[int]):
    """Holds the checkpoints of the graphs and tasks that a node's function calls.

    A step can't start other steps. Instead, these checkpoints are recorded as the step's progress, and with an
    interrupt, so that the next execution of the node resumes the nested graphs where they stopped. A graph goes
    on only when its checkpoint is durable, so a crash repeats only the nodes that were running.
    """

    def __init__(self, content: bytes) -> None:
        """Create it in the step. ``content`` holds the checkpoints at the latest interrupt, if any."""
        # The base class's constructor only inspects the serializer, which is slow, and which this class does not use.
        self._loop = asyncio.get_running_loop()
        self._step_context = copy_context()  # LangGraph stores some writes from threads that lack it.
        self._has_warned = False
        self._lock = threading.Lock()
        self._at_interrupt = content
        self._limits = increment_limits()  # By its first use, the step may have lost its node.
        self._progress: NestedProgress | None = None  # Most steps call no graph, so it is read on first use.
        self._overdue: Future[None] | None = None  # a flush for which a thread has stopped waiting

    def with_allowlist(self, extra_allowlist: object) -> NestedCheckpoints:
        """The base class would return a copy for another serializer."""
        return self

    def outcome(self) -> dict[str, bytes]:
        """Return what the step's outcome needs after an interrupt."""
        with self._lock:
            return {"nested": self._at_interrupt} if self._progress is None else self._progress.outcome()

    def latest(self) -> bytes:
        """Return the ``content`` with which another step would continue."""
        with self._lock:
            return self._at_interrupt if self._progress is None else self._progress.whole()

    def _record(self) -> Awaitable[None] | None:
        """On the event loop: record the progress. The result completes when that is durable."""
        try:
            with self._lock:
                return self._step_context.copy().run(self._read().record)
        except (FinalError, RetryableError) as error:
            if not self._has_warned:
                _logger.warning("after a failure, this step will repeat its further inner nodes and tools: %s", error)
            self._has_warned = True
            return None

    def flush(self, seconds_max: float | None = None) -> None:
        """Wait until what has been put is durable, unless that could block the event loop: an ``async def`` that calls
        ``invoke`` blocks the loop until the graph's threads end."""
        if not MAY_BLOCK.get() or (seconds_max and self._overdue is not None and not self._overdue.done()):
            return
        flushed = asyncio.run_coroutine_threadsafe(self.aflush(), self._loop)
        if wait([flushed], seconds_max).done:
            flushed.result()
        else:
            self._overdue = flushed

    async def aflush(self, seconds_max: float | None = None) -> None:
        """``seconds_max`` limits only the wait of a thread."""
        if asyncio.get_running_loop() is not self._loop:  # The function runs a loop of its own.
            await asyncio.to_thread(self.flush, seconds_max)
        elif (stored := self._record()) is not None:
            await stored

    @contextmanager
    def awaiting(self, runnable: object) -> Generator[None]:
        """Let a tool that is awaited in this block wait for the node, if it runs in a thread."""
        is_on_loop = asyncio.get_running_loop() is self._loop
        token = MAY_BLOCK.set(runs_in_thread(runnable) if is_on_loop else MAY_BLOCK.get())
        try:
            yield
        finally:
            MAY_BLOCK.reset(token)

    def _read(self) -> NestedProgress:
        if self._progress is None:
            self._progress = self._step_context.copy().run(NestedProgress, self._at_interrupt, self._limits)
        return self._progress

    def tool_result(self, namespace: str, call_id: str) -> bytes | None:
        """Return what `put_tool_result` has stored, in this execution or an earlier one."""
        with self._lock:
            text = self._read().writes.get(namespace, {}).get(_TOOL_RESULTS, {}).get(call_id)
        return None if text is None else text.encode(errors="surrogatepass")

    def put_tool_result(self, namespace: str, call_id: str, content: bytes) -> None:
        with self._lock:
            self._read().writes[namespace] = {_TOOL_RESULTS: {call_id: content.decode(errors="surrogatepass")}}
        self._loop.call_soon_threadsafe(self._record, context=self._step_context)

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        namespace, wanted = address_of(config)
        if not namespace.startswith(STEP_NAMESPACE):
            raise TerminalError(
                "a graph that is compiled with checkpointer=True can't keep its state when a node or tool calls it: "
                "add it to the outer graph as a node",
                code=FRAMEWORK_ERROR_CODE,
            )
        with self._lock:
            stored = self._read().checkpoints.get(namespace, {})
            if (found := wanted or max(stored, default="")) not in stored:
                return None
            checkpoint, metadata, parent = _from_text(stored[found])
            tasks = self._read().writes.get(namespace, {}).get(found, {})
            writes = [(task, channel, value) for task, text in tasks.items() for channel, value in _from_text(text)]
        parent_config = _config(namespace, parent) if parent in stored else None
        return CheckpointTuple(
            config=_config(namespace, found),
            checkpoint=checkpoint,
            metadata=metadata,
            parent_config=parent_config,
            pending_writes=writes,
        )

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        stored = self._put(config, checkpoint, metadata)
        self.flush(THREAD_WAIT_SECONDS_MAX)
        return stored

    def _put(self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata) -> RunnableConfig:
        namespace, parent = address_of(config)
        text = _to_text([checkpoint, metadata, parent])
        with self._lock:
            stored, writes = (
                self._read().checkpoints.setdefault(namespace, {}),
                self._read().writes.setdefault(namespace, {}),
            )
            if not metadata.get("counters_since_delta_snapshot"):  # Only a DeltaChannel reads earlier checkpoints.
                for earlier in stored.keys() - {checkpoint["id"]}:
                    del stored[earlier]
                    writes.pop(earlier, None)
            stored[checkpoint["id"]] = text
        self._loop.call_soon_threadsafe(self._record, context=self._step_context)
        return _config(namespace, checkpoint["id"])

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Store the writes of a finished task. An unfinished one starts again, and gets its answers from `Answers`."""
        if any(channel in STATUS_CHANNELS[1:] for channel, _ in writes):
            return
        namespace, checkpoint = address_of(config)
        text = _to_text([write for write in writes if write[0] not in STATUS_CHANNELS])
        with self._lock:
            self._read().writes.setdefault(namespace, {}).setdefault(checkpoint, {})[task_id] = text
            for inner in [each for each in self._read().writes if f":{task_id}|" in each]:
                self._read().writes[inner].pop(_TOOL_RESULTS, None)  # The task's writes replace them.
        self._loop.call_soon_threadsafe(self._record, context=self._step_context)

    def get_transcript(self, *, config: RunnableConfig, ref: Any) -> Any:
        raise TerminalError(
            "a graph with a TranscriptChannel can't be resumed when a node or tool calls it: add it to the outer graph "
            "as a node",
            code=FRAMEWORK_ERROR_CODE,
        )

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self.get_tuple(config)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        stored = self._put(config, checkpoint, metadata)
        await self.aflush(THREAD_WAIT_SECONDS_MAX)
        return stored

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self.put_writes(config, writes, task_id, task_path)


def address_of(config: RunnableConfig) -> tuple[str, str]:
    """Return the namespace and the id of the checkpoint that a config selects. The id is "" for the latest."""
    configurable = config.get("configurable", {})
    return configurable.get("checkpoint_ns", ""), configurable.get("checkpoint_id") or ""


def _config(namespace: str, checkpoint: str) -> RunnableConfig:
    return {"configurable": {"checkpoint_ns": namespace, "checkpoint_id": checkpoint}}


def _to_text(value: Any) -> str:
    return encode(value).decode(errors="surrogatepass")


def _from_text(text: str) -> Any:
    return decode(text.encode(errors="surrogatepass"))
