"""Saves a run on top of whatever its thread holds by then. All of this runs in a step.

A thread's head is its checkpoint with the greatest id. If that is still the one which the run has loaded, LangGraph's
writes pass through. Otherwise they would hide the head or be hidden by it, so one complete child of the head takes
their place. A run saves twice if it has waited for an approval, if the step is repeated, or if the invocation is reset.
It then finds its earlier save among the head's ancestors, and adds only what has changed since.
"""

# LangGraph's annotations leave out many type arguments, and some of its packages are not marked as typed.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false, reportUnknownLambdaType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from logging import Logger, LoggerAdapter
from typing import Any, cast
from uuid import UUID, uuid4
from weakref import WeakValueDictionary

from langgraph.channels import BaseChannel, EphemeralValue, UntrackedValue
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import CheckpointTuple, empty_checkpoint
from langgraph.checkpoint.base.id import uuid6
from langgraph.types import Overwrite

import holdfast.agents.langgraph._internals as private
from holdfast.agents.langgraph._checkpoints import address_of
from holdfast.agents.langgraph._leftovers import LEFTOVERS, with_closed_calls
from holdfast.agents.langgraph._merge import merge_states
from holdfast.agents.langgraph._store import Put, PutWrites, Store, Write, at_checkpoint

AUTHOR = "holdfast_run"
"""The key of a checkpoint's metadata that identifies the run which has saved it, and what that run had loaded."""
UNMERGED = "__holdfast_unmerged"
"""The channel of a merged checkpoint's pending write that holds its author's own state."""
_ID_TICK = 1 << 80
"""Advances the time in a version 6 UUID by 0.4 ms."""
_LOCKS: WeakValueDictionary[tuple[object, str], asyncio.Lock] = WeakValueDictionary()


class Save:
    """One attempt to save the writes of one namespace."""

    def __init__(
        self,
        store: Store,
        writes: list[Write],
        *,
        graph: Any,
        loaded: CheckpointTuple | None,
        run_id: str,
        log: LoggerAdapter[Logger],
    ) -> None:
        self._store = store
        self._root = graph
        self._log = log
        self._latest = at_checkpoint(writes[0].config, None)
        self._thread = str(self._latest.get("configurable", {})["thread_id"])
        self._loaded = loaded or CheckpointTuple(self._latest, empty_checkpoint(), {})
        self._loaded_id = loaded.checkpoint["id"] if loaded else ""
        self._author = {AUTHOR: f"{run_id}/{self._loaded_id}"}
        self._writes = [w._replace(metadata=w.metadata | self._author) if isinstance(w, Put) else w for w in writes]
        puts = [each for each in self._writes if isinstance(each, Put)]
        self._final = puts[-1] if puts else Put(self._latest, self._loaded.checkpoint, self._loaded.metadata, {})
        self._id: str = self._final.checkpoint["id"]
        of_tasks = [each for each in writes if isinstance(each, PutWrites)]
        self._pending = [each for each in of_tasks if address_of(each.config)[1] == self._id]
        self._deltas = [each for each in of_tasks if address_of(each.config)[1] != self._id]

    @property
    def _graph(self) -> Any:
        return private.graph_at(self._root, address_of(self._latest)[0])

    async def run(self) -> None:
        async with _LOCKS.setdefault((asyncio.get_running_loop(), self._thread), asyncio.Lock()):
            head = await self._store.get(self._latest)
            writes = await self._writes_after(head)
            await self._store.write(writes)
            await self._report_race(head, [each.checkpoint["id"] for each in writes if isinstance(each, Put)])

    async def _writes_after(self, head: CheckpointTuple | None) -> list[Write]:
        if head is None or self._follows(head):
            return self._writes
        if head.checkpoint["id"] == self._id:
            return [*self._pending]
        if self._knows_channels():
            return await self._on_top_of(head)
        self._log.error(
            "thread %s may lack checkpoint %s of another run, because the subgraph in %s can be merged only "
            "if it is a node", self._thread, head.checkpoint["id"], address_of(self._latest)[0],
        )  # fmt: skip
        return self._writes

    def _knows_channels(self) -> bool:
        """LangGraph can't always tell which subgraph a function calls."""
        try:
            graph = self._graph
        except LookupError:
            return False
        return graph is self._root or set(self._final.checkpoint["channel_values"]) <= set(graph.channels)

    def _follows(self, head: CheckpointTuple) -> bool:
        """Return whether the writes fit as they are. An interrupted save may have left its deltas at the head."""
        is_untouched = len(pending_writes(head)) == len(pending_writes(self._loaded))
        return is_untouched and head.checkpoint["id"] == self._loaded_id <= self._id

    async def _on_top_of(self, head: CheckpointTuple) -> list[Write]:
        head_id, ours, earlier = head.checkpoint["id"], await self._own_state(), await self._earlier_save(head)
        unmerged = [value for _, name, value in (earlier and earlier.pending_writes) or () if name == UNMERGED]
        has_others = head_id != self._loaded_id and (earlier is not head or bool(unmerged))
        if not has_others and self._id > head_id:  # The ids of unfinished tasks are derived from the checkpoint's.
            return [await self._child(head, self._id, ours, keeps_tasks=True), *self._pending]
        pending = [(each.task_id, *write) for each in self._pending for write in each.writes]
        state = ours
        if any(name == LEFTOVERS for _, name, _ in pending):
            state = with_closed_calls(self._graph, ours, pending, unique=self._id)
            self._log.warning("thread %s has changed during this run, so only a reset can continue it", self._thread)
        if has_others:
            self._log.warning(
                "another run or update_state has changed thread %s during this run. The changes are merged, but "
                "neither has seen all of the other's, so check for a repeated effect; see "
                "docs/integrations/agents.md#checkpointers-and-threads", self._thread,
            )  # fmt: skip
            base = unmerged[0] if unmerged else _state(await self._channels(earlier or self._loaded))
            theirs = _state(await self._channels(head))
            theirs = with_closed_calls(self._graph, theirs, pending_writes(head), unique=head_id)
            if earlier is not None:  # The base has this run's own values, which must still compare as equal.
                state = self._store.as_loaded(state)
            state, conflicts = merge_states(self._graph.channels, base=base, ours=state, theirs=theirs)
            if conflicts:
                self._log.warning(
                    "this run and another one have both changed %s in thread %s: this run's change is kept, and "
                    "checkpoint %s has the other one", ", ".join(conflicts), self._thread, head_id,
                )  # fmt: skip
        child_id = max(str(uuid6()), str(UUID(int=UUID(head_id).int + _ID_TICK)))  # The workers' clocks may differ.
        own = PutWrites(at_checkpoint(self._latest, child_id), [(UNMERGED, ours)], str(uuid4()))
        return [own, await self._child(head, child_id, state, keeps_tasks=False)]  # The last write commits both.

    async def _earlier_save(self, head: CheckpointTuple) -> CheckpointTuple | None:
        saved: CheckpointTuple | None = head
        while saved is not None and saved.checkpoint["id"] > self._loaded_id:
            if saved.metadata.get(AUTHOR) == self._author[AUTHOR]:
                return saved
            saved = await self._store.get(saved.parent_config) if saved.parent_config else None
        return None

    async def _channels(self, saved: CheckpointTuple) -> dict[str, Any]:
        """Return the channels that hold state, without those that schedule nodes."""
        specs = {name: spec for name, spec in self._graph.channels.items() if not _schedules(name, spec)}
        saver = cast("Any", self._store)
        channels, _ = await private.achannels_from_checkpoint(specs, saved.checkpoint, saver=saver, config=saved.config)
        return dict(channels)

    async def _own_state(self) -> dict[str, Any]:
        """Return the run's final state. Storing its deltas to read them back would add them to the other runs too."""
        channels = await self._channels(self._loaded)
        if self._id == self._loaded_id:
            return _state(channels)
        ordered = sorted(self._deltas, key=lambda each: (each.task_path, each.task_id))
        deltas = pending_writes(self._loaded) + [(each.task_id, *write) for each in ordered for write in each.writes]
        values, own = self._final.checkpoint["channel_values"], {}
        for name, channel in channels.items():
            if isinstance(value := values.get(name), private.TranscriptWrite):
                own[name] = channel.from_checkpoint(channel.get()[: value.base] + [e.value for e in value.entries])
            elif name in values:
                own[name] = channel.from_checkpoint(value)
            else:
                own[name] = channel.copy()
                if isinstance(channel, DeltaChannel):
                    own[name].replay_writes([each for each in deltas if each[1] == name])
        return _state(own)

    async def _child(self, head: CheckpointTuple, child_id: str, state: dict[str, Any], keeps_tasks: bool) -> Put:
        """Every channel gets a new version, because some checkpointers store one value for each version."""
        final, channels = self._final.checkpoint, await self._channels(head)
        values = {name: each for name, each in final["channel_values"].items() if keeps_tasks and name not in channels}
        old = head.checkpoint["channel_versions"] | final["channel_versions"]
        values |= {name: _stored(channels[name], each) for name, each in state.items() if name in old}
        greatest = max([*head.checkpoint["channel_versions"].values(), *old.values()], default=None)
        version = self._store.saver.get_next_version(greatest, None)
        versions = dict.fromkeys(old, version)
        seen = {
            node: {name: version if each == old.get(name) else each for name, each in read.items()}
            for node, read in final["versions_seen"].items()
        }
        checkpoint = dict(final, id=child_id, channel_values=values, channel_versions=versions, versions_seen=seen)
        metadata = self._final.metadata | self._author
        if not keeps_tasks:
            metadata["step"] = max(metadata.get("step", 0), head.metadata.get("step", 0) + 1)
        return Put(at_checkpoint(self._final.config, head.checkpoint["id"]), checkpoint, metadata, versions)

    async def _report_race(self, head: CheckpointTuple | None, written: list[str]) -> None:
        """Checkpointers have no conditional write, so another process may have saved since ``head`` was read."""
        try:
            latest = await self._store.history(self._latest, limit=len(written) + 1) if written else []
        except NotImplementedError:  # A run needs no such method, so a custom checkpointer may lack it.
            return
        known = {*written, head.checkpoint["id"]} if head else set(written)
        for saved in latest:
            if saved.checkpoint["id"] not in known and address_of(saved.parent_config or {})[1] not in written:
                self._log.error(
                    "another process has saved thread %s at the same moment, so the thread may lack checkpoint %s or "
                    "%s: run its turns in an object whose key is the thread's id",
                    self._thread, saved.checkpoint["id"], written[-1],
                )  # fmt: skip


class WaitingSave(Save):
    """Saves a run that waits for an approval. Its only write holds the plain values of the state, and no tasks."""

    async def _writes_after(self, head: CheckpointTuple | None) -> list[Write]:
        if head is None:
            first = await self._child(self._loaded, self._id, await self._own_state(), keeps_tasks=False)
            return [first._replace(config=self._latest)]
        # The run's own checkpoint already has its id. It can be continued only under that id, so this one stays below.
        self._id = str(UUID(int=UUID(head.checkpoint["id"]).int + 1 + secrets.randbits(32)))
        return await self._on_top_of(head)

    async def _own_state(self) -> dict[str, Any]:
        return dict(self._final.checkpoint["channel_values"])


def stored_channels(graph: Any) -> list[str] | None:
    """Return the channels that a thread keeps, or None if a custom one may store something other than its value."""
    specs = {name: spec for name, spec in graph.channels.items() if isinstance(spec, BaseChannel)}
    if not all(each.from_checkpoint.__module__.startswith("langgraph.") for each in specs.values()):
        return None
    return [name for name, spec in specs.items() if not (_schedules(name, spec) or isinstance(spec, UntrackedValue))]


def pending_writes(saved: CheckpointTuple) -> list[tuple[str, str, Any]]:
    """Return the pending writes that a run needs."""
    return [each for each in saved.pending_writes or () if each[1] != UNMERGED]


def _schedules(name: str, spec: Any) -> bool:
    return isinstance(spec, EphemeralValue) or name.startswith(private.SCHEDULING_PREFIXES)


def _state(channels: Mapping[str, Any]) -> dict[str, Any]:
    return {name: channel.get() for name, channel in channels.items() if channel.is_available()}


def _stored(channel: Any, value: Any) -> Any:
    """Return what a checkpoint holds for a value, given the channel of its parent."""
    if isinstance(channel, DeltaChannel):
        return private.DeltaSnapshot(value)
    if isinstance(channel.checkpoint(), private.TranscriptWrite):
        channel.update([Overwrite(value)])
        return channel.checkpoint()
    return value
