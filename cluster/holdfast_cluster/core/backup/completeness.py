"""Judges whether a restore has reached what was asked for: the requested time, or else the archive's record.

A log that just ends may belong to an idle group or to a dead backup. Only the record tells them apart. So a group is
complete up to a time if the record covers that time and the group has reached the record's index, or if the restore
stopped at a later entry, in this group or in one that it waits for.

An archive that was begun by a release without records proves nothing of the kind. It is taken to be complete up to its
latest entry in any group, unless something shows that it is not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from holdfast_cluster.core.backup.log_reader import format_time
from holdfast_cluster.core.backup.record import Record
from holdfast_log.types import group_name

HELD_BACK_MS_MAX = 60_000
"""The leaders upload at different moments, so the last entries of one partition normally wait for those of another that
were never uploaded. Beyond this span, that other partition's backup had stopped."""


@dataclass(frozen=True)
class GroupEnd:
    """Where and why the restore of one group has stopped."""

    number: int
    index: int
    """The last entry that was restored."""
    time_ms: int
    """The time of that entry, or of the snapshot; -1 if the snapshot needs entries that are missing."""
    entry_ms: int = 0
    """The time of that entry, even if the snapshot is later; 0 if it is unknown."""
    passed_until: bool = False
    """Whether the next entry is after the requested time."""
    problem: str = ""
    """The bad object or the gap that has ended the log."""
    waits_for: int | None = None
    is_blocked: bool = False
    """Whether it waits in a cycle, or for one."""
    next_ms: int = 0
    """The time of the entry that waits."""
    archived_index: int = 0
    archived_ms: int = 0
    """The last entry in the archive, and its time. Both are only looked up if the group waits or has a problem."""


class Completeness(NamedTuple):
    until_ms: int
    """The restore has all that was acknowledged before this time."""
    missing: list[str]
    """What it lacks, and how much, with the causes first; empty if it has all that was asked for."""


def judge(
    ends: Mapping[int, GroupEnd], record: Record | None, until_ms: int | None, *, predates_records: bool
) -> Completeness:
    missing, complete_ms, trusted_ms = [], [], 0
    if record is None and predates_records:
        passed = any(end.passed_until for end in ends.values())
        trusted_ms = until_ms if passed and until_ms is not None else max(end.time_ms for end in ends.values())
    for end in sorted(ends.values(), key=lambda each: each.waits_for is not None):
        recorded_index = record.groups[end.number].index if record and end.number in record.groups else 0
        proven_ms = end.time_ms
        if record is not None and end.index >= recorded_index and end.time_ms >= 0:
            proven_ms = max(proven_ms, record.time_ms)
        if until_ms is not None and (proven_ms >= until_ms or _stopped_by_time(end, ends, until_ms)):
            complete_ms.append(until_ms)
        elif cause := _cause(end, recorded_index, until_ms):
            missing.append(cause + _extent(end, max(recorded_index, end.archived_index)))
            complete_ms.append(proven_ms)
        else:
            complete_ms.append(max(proven_ms, trusted_ms))
    reached_ms = min(complete_ms)
    wanted_ms = until_ms if until_ms is not None else 0 if record is None else record.time_ms
    if 0 < reached_ms < wanted_ms:
        goal = "the time of the archive's record" if until_ms is None else "the requested time"
        seconds = (wanted_ms - reached_ms) / 1_000
        missing.append(f"the backup is complete only up to {format_time(reached_ms)}, {seconds:,.3f} s before {goal}")
    elif not missing and (reached_ms < wanted_ms or (until_ms is None and record is None and not predates_records)):
        missing.append(no_record())
    return Completeness(reached_ms, missing)


def no_record(as_listed: str = "") -> str:
    return f"the archive has no record{as_listed}, so it is not known to have been complete at any time"


def latest_restorable_ms(ends: Mapping[int, GroupEnd], judged: Callable[[Mapping[int, GroupEnd]], Completeness]) -> int:
    """Return the latest time for which a restore will be complete, unless it meets damage before these snapshots.

    That restore uses no later snapshot. So a group whose log ends at such a snapshot counts only up to its last entry.
    """
    while True:
        latest_ms = judged(ends).until_ms
        idle = {
            number: replace(end, time_ms=end.entry_ms)
            for number, end in ends.items()
            if end.entry_ms < latest_ms < end.time_ms and end.waits_for is None and not end.passed_until
        }
        if not idle:
            return latest_ms
        ends = {**ends, **idle}


def _stopped_by_time(end: GroupEnd, ends: Mapping[int, GroupEnd], until_ms: int) -> bool:
    if end.is_blocked:
        return False
    while end.waits_for is not None:
        end = ends[end.waits_for]
    return end.passed_until or end.time_ms >= until_ms


def _cause(end: GroupEnd, recorded_index: int, until_ms: int | None) -> str:
    """Return why a group has stopped too early, or "" if nothing shows that it has."""
    name = group_name(end.number)
    waits = f"entry {end.index + 1:,} of {name} waits for partition {end.waits_for}"
    last_wanted_ms = end.archived_ms if until_ms is None else min(until_ms, end.archived_ms)
    if end.problem:
        return end.problem
    if end.is_blocked:
        return f"{waits}, which waits too"
    if end.waits_for is not None and (end.index < recorded_index or last_wanted_ms - end.next_ms > HELD_BACK_MS_MAX):
        return f"{waits}, which was not restored that far"
    if end.index < recorded_index:
        return f"{name} ends before the archive's record"
    return ""


def _extent(end: GroupEnd, last_index: int) -> str:
    if last_index <= end.index:
        return ""
    return f" ({group_name(end.number)} lacks the entries {end.index + 1:,} to {last_index:,})"
