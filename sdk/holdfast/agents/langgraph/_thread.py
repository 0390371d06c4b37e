"""Loads and saves the thread of a graph that has a checkpointer."""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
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
from holdfast import Cancelled
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._revisions import HISTORY_RULES
from holdfast.agents._steps import AgentSteps, record
from holdfast.agents._values import decode, encode
from holdfast.agents.langgraph._checkpoints import address_of
from holdfast.agents.langgraph._leftovers import LEFTOVERS, Leftovers
from holdfast_proto.journal_commands import SAVE_STEP_NAME

_Write = tuple[str, tuple[Any, ...]]
"""A method of the checkpointer, and its arguments."""


class ThreadCheckpoints(BaseCheckpointSaver[Any]):
    """Stands in for a graph's own checkpointer in the handler, and uses it only in steps.

    The journal already makes the run durable, so the checkpointer only carries a thread from one run to the next. Its
    writes are buffered for one step, because they refer to each other by ids that differ on replay.
    """

    def __init__(self, graph: Any, steps: AgentSteps, input: Any, leftovers: Leftovers) -> None:
        super().__init__(serde=graph.checkpointer.serde)
        self.keeps_unfinished = not began_on_earlier_sdk(HISTORY_RULES)
        """Whether the journal's rules allow `save_unfinished`."""
        self._graph = graph
        self._saver: BaseCheckpointSaver[Any] = graph.checkpointer
        self._steps = steps
        self._input = input
        self._continues = input is None or isinstance(input, Command)
        self._leftovers = leftovers
        self._heads: dict[str, tuple[RunnableConfig, Checkpoint]] = {}  # the run's latest checkpoint, by namespace
        self._unsaved: list[_Write] = []
        self._of_tasks: list[_Write] = []  # those of subgraphs, which matter only if the run is continued

    def with_allowlist(self, extra_allowlist: Any) -> ThreadCheckpoints:
        """The base class would return a copy, whose writes nobody would save."""
        self._saver = self._saver.with_allowlist(extra_allowlist)
        return self

    def get_next_version(self, current: Any, channel: None) -> Any:
        return self._saver.get_next_version(current, channel)

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        async def load() -> CheckpointTuple | None:
            return self._recordable(await self._call("get_tuple", config))

        saved: CheckpointTuple | None = await self._load(load) if self._may_be_stored(config) else None
        namespace = address_of(config)[0]
        if saved is None or not self.keeps_unfinished or namespace in self._heads:
            return saved
        self._heads[namespace] = saved.config, saved.checkpoint
        leftovers, pending = Leftovers() if namespace else self._leftovers, saved.pending_writes or []
        if not leftovers.load(pending) or self._continues:
            return saved
        specs = private.graph_at(self._graph, namespace).channels
        channels, _ = await private.achannels_from_checkpoint(specs, saved.checkpoint, saver=self, config=saved.config)
        closing = leftovers.close_calls(channels, self._input, unique=saved.checkpoint["id"])
        return saved._replace(pending_writes=[*pending, *((private.NULL_TASK_ID, *write) for write in closing)])

    async def alist(self, config: RunnableConfig | None, **selection: Any) -> AsyncIterator[CheckpointTuple]:
        """A run that starts from an earlier checkpoint looks up the checkpoints of its subgraphs in this way."""

        async def load() -> list[CheckpointTuple | None]:
            try:
                found = [each async for each in self._saver.alist(config, **selection)]
            except NotImplementedError:  # As in `_call`.
                found = await asyncio.to_thread(lambda: list(self._saver.list(config, **selection)))
            return list(map(self._recordable, found))

        if not self.keeps_unfinished:
            raise NotImplementedError("a subgraph can start from an earlier checkpoint once the upgrade is finished")
        if config is not None and _outlives_run(config):
            for saved in await self._load(load):
                yield saved

    async def aget_delta_channel_history(self, *, config: RunnableConfig, channels: Sequence[str]) -> Mapping[str, Any]:
        if not self._may_be_stored(config):
            return {channel: {"writes": []} for channel in channels}
        history = await self._load(lambda: self._call("get_delta_channel_history", config=config, channels=channels))
        return cast("Mapping[str, Any]", history)

    async def aget_transcript(self, *, config: RunnableConfig, ref: Any) -> Any:
        return await self._load(lambda: self._call("get_transcript", config=config, ref=ref))

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        self._buffer("put", config, checkpoint, metadata, new_versions)
        stored = _without_extras(config, checkpoint_id=checkpoint["id"])
        self._heads[address_of(config)[0]] = stored, checkpoint
        return stored

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        """Leave out a cancelled task. LangGraph takes it for a failed one, which it may not run again."""
        if not any(isinstance(value, Cancelled) for _, value in writes):
            self._buffer("put_writes", config, list(writes), task_id, task_path)

    async def save(self) -> None:
        """Pass the buffered writes to the checkpointer."""
        unsaved, self._unsaved = self._unsaved, []
        if unsaved:
            await self._write("save thread", unsaved)

    async def save_unfinished(self) -> None:
        """Save a run that has ended early, with all that is needed to continue it. Its nodes must have ended."""
        unsaved, self._unsaved, self._of_tasks = self._of_tasks + self._unsaved, [], []
        heads, self._heads = self._heads, {}
        for config, checkpoint in heads.values():
            if _outlives_run(config):
                left = self._leftovers.dump(checkpoint["channel_values"])
                unsaved.append(("put_writes", (config, [(LEFTOVERS, left)], str(uuid4()), "")))
        if unsaved:
            await self._write(SAVE_STEP_NAME, unsaved)

    def _buffer(self, method: str, config: RunnableConfig, *arguments: Any) -> None:
        (self._unsaved if _outlives_run(config) else self._of_tasks).append((method, (config, *arguments)))

    async def _write(self, name: str, writes: list[_Write]) -> None:
        """A first cancellation waits for the step, because the thread would otherwise lack the run's effects."""

        async def run() -> bytes:
            for method, arguments in writes:
                await self._call(method, *arguments)
            return b""

        step = self._steps.other(name, run)
        if not self.keeps_unfinished:
            await step
            return
        saving = asyncio.create_task(step)
        try:
            await asyncio.shield(saving)
        except asyncio.CancelledError:
            await saving
            raise

    async def _load(self, read: Callable[[], Awaitable[Any]]) -> Any:
        async def run() -> bytes | Exception:
            return record(encode, await read())

        await self.save()  # A subgraph with checkpointer=True may run several times.
        return decode(await self._steps.other("load thread", run))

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
        return saved._replace(config=_without_extras(saved.config), checkpoint=checkpoint, parent_config=parent)

    async def _call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        try:
            return await getattr(self._saver, f"a{method}")(*args, **kwargs)
        except NotImplementedError:  # Some checkpointers, such as SqliteSaver, have only blocking methods.
            return await asyncio.to_thread(getattr(self._saver, method), *args, **kwargs)


def _outlives_run(config: RunnableConfig) -> bool:
    """Return whether a run with new input can read this checkpoint. Most subgraphs' namespaces contain a task's id."""
    return ":" not in address_of(config)[0]


def _without_extras(config: RunnableConfig, **replaced: str) -> RunnableConfig:
    configurable = {**config.get("configurable", {}), **replaced}
    keys = ("thread_id", "checkpoint_ns", "checkpoint_id")
    return {"configurable": {key: configurable[key] for key in keys if key in configurable}}
