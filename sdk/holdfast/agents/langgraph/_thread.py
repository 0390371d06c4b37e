"""Loads and saves the thread of a graph that has a checkpointer."""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, cast
from uuid import uuid4

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
)
from langgraph.constants import START
from langgraph.types import Command

import holdfast.agents.langgraph._internals as private
from holdfast import Cancelled, RetryPolicy, TerminalError
from holdfast._values.classes.blob_types import restore_types
from holdfast.adapters import began_on_earlier_sdk, was_cancelled
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE
from holdfast.agents._recording.values import decode, encode
from holdfast.agents._steps import AgentSteps, record
from holdfast.agents._turns.revisions import HISTORY_RULES
from holdfast.agents.langgraph._checkpoints import address_of
from holdfast.agents.langgraph._leftovers import LEFTOVERS, Leftovers
from holdfast.agents.langgraph._save import Save, WaitingSave, pending_writes, stored_channels
from holdfast.agents.langgraph._store import Put, PutWrites, Store, Write
from holdfast.agents.langgraph._waiting import WaitingState
from holdfast.errors import FinalError
from holdfast_proto.journal.journal_commands import SAVE_STEP_NAME

CANCELLED_RETRY = RetryPolicy(initial_interval="1s", max_attempts=6)
"""Lets a cancelled run outlast a restart of its database, and still end. It counts attempts rather than time, so that
an outage of the workers does not use it up."""
CANCELLED_TIMEOUT = "30s"
"""Ends each of those attempts if the checkpointer does not answer."""
WAITING_SAVE_SECONDS_MAX = 10.0
"""Longest time for which a checkpointer can delay a request for approval."""
_CANCELLATIONS = (Cancelled, asyncio.CancelledError)


class ThreadCheckpoints(BaseCheckpointSaver[Any]):
    """Stands in for a graph's own checkpointer in the handler, and uses it only in steps.

    The journal already makes the run durable, so the checkpointer only carries a thread from one run to the next. Its
    writes are buffered for one step, because they refer to each other by ids that differ on replay.
    """

    def __init__(self, graph: Any, steps: AgentSteps, input: Any, leftovers: Leftovers, run_id: bytes | None) -> None:
        super().__init__(serde=graph.checkpointer.serde)
        self.keeps_unfinished = not began_on_earlier_sdk(HISTORY_RULES)
        """Whether the journal's rules allow `save_unfinished`."""
        self._graph = graph
        self._store = Store(graph.checkpointer)
        self._run_id = run_id.hex() if run_id else steps.ctx.id
        self._log = steps.ctx.log
        self._is_fork = False  # whether the caller has chosen a checkpoint, and so means to leave later ones behind
        self._loaded: dict[str, bytes] = {}  # what unsaved work began with, by namespace; nodes change decoded values
        self._steps = steps
        self._input = input
        self._continues = input is None or isinstance(input, Command)
        self._leftovers = leftovers
        self._heads: dict[str, tuple[RunnableConfig, Checkpoint]] = {}  # the run's latest checkpoint, by namespace
        self._unsaved: list[Write] = []
        self._of_tasks: list[Write] = []  # those of subgraphs, which matter only if the run is continued
        self._config: RunnableConfig = {}  # with which the thread was loaded; a checkpointer may need any of its keys
        self._blank = private.empty_checkpoint()  # Its id is below those of the run's checkpoints.
        channels = stored_channels(graph) if self.keeps_unfinished and not self._continues else None
        self.waiting = None if channels is None else WaitingState(channels, leftovers)
        """What `save_waiting` saves. A continued run has none, since that would hide the tasks that it continues."""

    def with_allowlist(self, extra_allowlist: Any) -> ThreadCheckpoints:
        """The base class would return a copy, whose writes nobody would save."""
        self._store.saver = self._store.saver.with_allowlist(extra_allowlist)
        return self

    def get_next_version(self, current: Any, channel: None) -> Any:
        return self._store.saver.get_next_version(current, channel)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        async def load() -> CheckpointTuple | None:
            return self._recordable(await self._store.get(config))

        if not self._may_be_stored(config):
            return None
        namespace, chosen = address_of(config)
        recorded = await self._record(load)
        self._is_fork |= bool(chosen) and not namespace
        if _outlives_run(config) and not self._is_fork:
            self._loaded[namespace] = recorded
        if not namespace:
            self._config = {**config, "configurable": {**config.get("configurable", {}), "checkpoint_ns": ""}}
        saved: CheckpointTuple | None = decode(recorded)
        if saved is not None:
            restore_types(self._annotated_values(saved, namespace))
        if saved is None or not self.keeps_unfinished or namespace in self._heads:
            return saved
        self._heads[namespace] = saved.config, saved.checkpoint
        leftovers, pending = Leftovers() if namespace else self._leftovers, saved.pending_writes or []
        if not leftovers.load(pending) or self._continues:
            return saved
        graph = private.graph_at(self._graph, namespace)
        specs = graph.channels
        channels, _ = await private.achannels_from_checkpoint(specs, saved.checkpoint, saver=self, config=saved.config)
        closing = leftovers.close_calls(graph, channels, self._input, unique=saved.checkpoint["id"])
        return saved._replace(pending_writes=[*pending, *((private.NULL_TASK_ID, *write) for write in closing)])

    def _annotated_values(self, saved: CheckpointTuple, namespace: str) -> Iterator[tuple[Any, Any]]:
        try:
            channels = private.graph_at(self._graph, namespace).channels
        except LookupError:  # A node calls this subgraph in a way that LangGraph can't see.
            return
        pending = [(name, value) for _, name, value in saved.pending_writes or ()]
        for name, value in (*saved.checkpoint["channel_values"].items(), *pending):
            yield getattr(channels.get(name), "ValueType", None), value

    async def alist(self, config: RunnableConfig | None, **selection: Any) -> AsyncIterator[CheckpointTuple]:
        """A run that starts from an earlier checkpoint looks up the checkpoints of its subgraphs in this way."""

        async def load() -> list[CheckpointTuple | None]:
            return list(map(self._recordable, await self._store.history(config, **selection)))

        if not self.keeps_unfinished:
            raise NotImplementedError("a subgraph can start from an earlier checkpoint once the upgrade is finished")
        if config is not None and _outlives_run(config):
            for saved in await self._load(load):
                yield saved

    async def aget_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Mapping[str, Any]:
        if not self._may_be_stored(config):
            return {channel: {"writes": []} for channel in channels}
        history = await self._load(lambda: self._store.aget_delta_channel_history(config=config, channels=channels))
        return cast("Mapping[str, Any]", history)

    async def aget_transcript(self, *, config: RunnableConfig, ref: Any) -> Any:
        return await self._load(lambda: self._store.aget_transcript(config=config, ref=ref))

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        self._buffer(Put(config, checkpoint, metadata, new_versions))
        stored = _without_extras(config, checkpoint_id=checkpoint["id"])
        self._heads[address_of(config)[0]] = stored, checkpoint
        return stored

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Leave out a cancelled task. LangGraph takes it for a failed one, which it may not run again."""
        if not any(isinstance(value, Cancelled) for _, value in writes):
            self._buffer(PutWrites(config, list(writes), task_id, task_path))

    async def save(self) -> None:
        """Pass the buffered writes to the checkpointer."""
        unsaved, self._unsaved = self._unsaved, []
        if unsaved:
            await self._write("save thread", unsaved, is_cancelled=False)

    async def save_unfinished(self) -> None:
        """Save a run that has ended early, with all that is needed to continue it. Its nodes must have ended."""
        unsaved, self._unsaved, self._of_tasks = self._of_tasks + self._unsaved, [], []
        heads, self._heads = self._heads, {}
        for config, checkpoint in heads.values():
            if _outlives_run(config):
                left = self._leftovers.dump(checkpoint["channel_values"])
                unsaved.append(PutWrites(config, [(LEFTOVERS, left)], str(uuid4())))
        if unsaved:
            is_cancelled = was_cancelled(self._steps.ctx) or isinstance(sys.exception(), _CANCELLATIONS)
            await self._write(SAVE_STEP_NAME, unsaved, is_cancelled)

    async def save_waiting(self) -> None:
        """In a step: show later turns the tool calls of this run. A failure must not hold up the approval."""
        if self.waiting is None or "" not in self._loaded:  # The run is a fork, or its last save has begun.
            return
        try:
            if (state := self.waiting.shown(self._run_id)) is not None:
                async with asyncio.timeout(WAITING_SAVE_SECONDS_MAX):
                    await self._save_state(state, self.waiting.superstep - 1)
        except Exception as error:  # noqa: BLE001 - the run's last save retries or fails
            self._log.warning(
                "the thread could not be saved before an approval, so its other turns may repeat this run's tool "
                "calls until it has ended: %r", error,
            )  # fmt: skip

    async def _save_state(self, state: dict[str, Any], superstep: int) -> None:
        loaded: CheckpointTuple | None = decode(self._loaded[""])
        versions = dict.fromkeys(state, self.get_next_version(None, None))
        checkpoint = dict(
            self._blank,
            ts=datetime.now(UTC).isoformat(),
            channel_values=state,
            channel_versions=versions,
            versions_seen=loaded.checkpoint["versions_seen"] if loaded else {},  # `update_state` infers its node here.
        )
        put = Put(self._config, checkpoint, {"source": "loop", "step": superstep, "parents": {}}, versions)
        await WaitingSave(
            self._store, [put], graph=self._graph, loaded=loaded, run_id=self._run_id, log=self._log
        ).run()

    def _buffer(self, write: Write) -> None:
        (self._unsaved if _outlives_run(write.config) else self._of_tasks).append(write)

    async def _write(self, name: str, writes: list[Write], is_cancelled: bool) -> None:
        """Save in a step. A cancellation replaces that step with one whose attempts are limited."""
        loaded = {namespace: self._loaded.pop(namespace, None) for namespace in _by_namespace(writes)}

        async def run() -> bytes:
            try:
                await self._save_each(writes, loaded)
            except Exception as error:
                if (rest := self._store.without_refused(writes, error)) is None:
                    raise
                await self._save_each(rest, loaded)
                message = f"the checkpointer can't serialise a value, so the thread has None in its place: {error}"
                if name != SAVE_STEP_NAME:
                    raise TerminalError(message, code=FRAMEWORK_ERROR_CODE) from error
                self._log.warning("%s", message)  # The run keeps the error that has ended it.
            return b""

        if is_cancelled:
            await self._write_cancelled(run)
            return
        try:
            await self._steps.other(name, run)
        except _CANCELLATIONS:
            if self.keeps_unfinished:
                await self._write_cancelled(run)
            raise

    async def _write_cancelled(self, run: Callable[[], Awaitable[bytes]]) -> None:
        async def write() -> None:
            steps = AgentSteps(self._steps.ctx, {"tool_retry": CANCELLED_RETRY, "tool_timeout": CANCELLED_TIMEOUT})
            try:
                await steps.other(SAVE_STEP_NAME, run)
            except FinalError as error:
                self._log.error("the thread lacks what this cancelled run has done, as it was not saved: %s", error)

        saving = asyncio.create_task(write())
        try:
            await asyncio.shield(saving)
        except asyncio.CancelledError:
            await saving
            raise

    async def _save_each(self, writes: list[Write], loaded: Mapping[str, bytes | None]) -> None:
        for namespace, own in _by_namespace(writes).items():
            if (recorded := loaded[namespace]) is None:
                await self._store.write(own)
            else:
                start = decode(recorded)
                await Save(self._store, own, graph=self._graph, loaded=start, run_id=self._run_id, log=self._log).run()

    async def _load(self, read: Callable[[], Awaitable[Any]]) -> Any:
        return decode(await self._record(read))

    async def _record(self, read: Callable[[], Awaitable[Any]]) -> bytes:
        async def run() -> bytes | Exception:
            return record(encode, await read())

        await self.save()  # A subgraph with checkpointer=True may run several times.
        return await self._steps.other("load thread", run)

    def _may_be_stored(self, config: RunnableConfig) -> bool:
        is_continued = self._continues and bool(config.get("configurable", {}).get(private.RESUMING))
        return _outlives_run(config) or (self.keeps_unfinished and is_continued)

    def _recordable(self, saved: CheckpointTuple | None) -> CheckpointTuple | None:
        if saved is None:
            return None
        checkpoint = saved.checkpoint.copy()
        if not self._continues:  # The input of a failed run is about to be replaced, and may hold any object.
            checkpoint["channel_values"] = {k: v for k, v in checkpoint["channel_values"].items() if k != START}
        parent = saved.parent_config and _without_extras(saved.parent_config)
        return CheckpointTuple(_without_extras(saved.config), checkpoint, saved.metadata, parent, pending_writes(saved))


def _by_namespace(writes: list[Write]) -> dict[str, list[Write]]:
    grouped: dict[str, list[Write]] = {}
    for write in writes:
        grouped.setdefault(address_of(write.config)[0], []).append(write)
    return grouped


def _outlives_run(config: RunnableConfig) -> bool:
    """Return whether a run with new input can read this checkpoint. Most subgraphs' namespaces contain a task's id."""
    return ":" not in address_of(config)[0]


def _without_extras(config: RunnableConfig, **replaced: str) -> RunnableConfig:
    configurable = {**config.get("configurable", {}), **replaced}
    keys = ("thread_id", "checkpoint_ns", "checkpoint_id")
    return {"configurable": {key: configurable[key] for key in keys if key in configurable}}
