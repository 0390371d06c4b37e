"""Names the calls that go on although their callers were paused. A pause does not cascade, as calls can be shared."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.common.output import note, warn
from holdfast_proto.notation.invocation_filter import OneOf

IDS_MAX = 1_000
"""Ids in one SQL statement, and in one advised command. The lengths of both are limited."""
CALLS_SHOWN_MAX = 20
DEPTH_MAX = 50
"""Levels of calls that are followed. A runaway handler adds new ones for ever."""


class State(Enum):
    STARTED = auto()
    UNSTARTED = auto()
    UNSEEN = auto()


_REMARKS = {
    State.STARTED: "",
    State.UNSTARTED: " has not started, so it can't be paused yet; cancel it, or pause its service",
    State.UNSEEN: " is still on its way, is in another namespace, or is hidden from this token",
}


class OpenCall(NamedTuple):
    id: str
    target: str
    state: State


def report_open_calls(node: Connection, paused: Sequence[str]) -> None:
    try:
        calls = list(_open_calls(node, paused))
    except CommandFailed as error:
        warn(f"open calls are not held, and could not be listed: {error.message}", open_calls=None)
        return
    if not calls:
        return
    documents = [{"id": each.id, "target": each.target, "state": each.state.name.lower()} for each in calls]
    warn(f"the pause does not hold {len(calls):,} open call{'s' * (len(calls) > 1)}", open_calls=documents)
    calls.sort(key=lambda each: each.state is State.STARTED)  # The command below names the started ones anyway.
    for call in calls[:CALLS_SHOWN_MAX]:
        note(f"{call.target} ({call.id}){_REMARKS[call.state]}")
    if len(calls) > CALLS_SHOWN_MAX:
        note(f"and {len(calls) - CALLS_SHOWN_MAX:,} more")
    for ids in _portions([each.id for each in calls if each.state is State.STARTED]):
        remedy = f"To hold them too, also for any other callers, run `holdfast invocations pause {' '.join(ids)}`"
        note(remedy, is_advice=True)


def _open_calls(node: Connection, callers: Sequence[str]) -> Iterator[OpenCall]:
    """Yield the unfinished calls below the callers that nobody holds. Raises CommandFailed.

    They are read from the journals, because a shared call's row names only its first caller.
    """
    seen = set(callers)
    for _ in range(DEPTH_MAX):
        awaited = _rows(node, "SELECT invoked_id, invoked_target FROM sys_journal WHERE NOT completed AND", callers)
        targets = {callee: target for callee, target in awaited if callee and callee not in seen}
        seen.update(targets)
        callers = list(targets)
        rows = _rows(node, "SELECT id, status, detailed_status, attempt FROM sys_invocation WHERE", callers)
        for callee, status, detailed_status, attempt in rows:
            target = targets.pop(callee)
            if status != "completed" and detailed_status != "held":
                is_unstarted = status in ("pending", "scheduled") and not attempt
                yield OpenCall(callee, target, State.UNSTARTED if is_unstarted else State.STARTED)
        yield from (OpenCall(callee, target, State.UNSEEN) for callee, target in targets.items())


def _rows(node: Connection, beginning: str, ids: Sequence[str]) -> Iterator[list[Any]]:
    for some in _portions(ids):
        yield from node.query(f"{beginning} {OneOf('id', some).sql()}")[1]


def _portions(ids: Sequence[str]) -> Iterator[tuple[str, ...]]:
    return (tuple(ids[start : start + IDS_MAX]) for start in range(0, len(ids), IDS_MAX))
