"""The rules that decide how long an upgrade can be undone.

An upgraded cluster keeps writing the format of the previous release until the upgrade is *finished*. The first entry
of the new format in partition 0 is the record of that: it takes effect atomically, and the previous release can't
overlook it, as it would a document. The *rollback period* begins when all members run this release, and the upgrade
finishes by itself at its end.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.history import HISTORY_START
from holdfast_partition_processor.model.command import FIRST_FORMAT, FORMAT_VERSION, PEER_FORMAT_MIN

PERIOD_DOCUMENT = "upgrade/rollback-period"
"""The document of partition 0 that holds the `RollbackPeriod`, as JSON."""


class RollbackPeriod(msgspec.Struct, frozen=True):
    """The start of the period, with the facts that reveal a return to the previous release.

    That release ignores this document, and may run while no node of this release is there to see it. But it leaves a
    trace: a node with peers records each of its starts, and a node without peers begins a term at each start.
    """

    format: int
    """The format that waits. A later release begins a period of its own."""
    history_start_ms: int
    """So does a cluster that was restored or recovered."""
    since_ms: int = 0
    """Since when all members have run this release; 0 if they have not."""
    older_starts: tuple[bytes, ...] = ()
    """The starts of earlier releases that were known by then, sorted."""
    sole_term: int = 0
    """The term in which a node without peers has stored this, which it does at each start. It is 0 in a cluster."""


class UpgradePhase(Enum):
    ROLLING = "rolling"
    """Some member has yet to connect on this release."""
    REVERSIBLE = "reversible"
    """The rollback period has begun."""
    FINISHING = "finishing"
    """The finish is proposed, and may commit at any moment."""
    FINISHED = "finished"


class Laggards(msgspec.Struct, frozen=True):
    """The members that keep the upgrade from being finished. It is false if there are none."""

    older: tuple[str, ...] = ()
    """They ran the previous release when they last connected."""
    absent: tuple[str, ...] = ()
    """The others that are not connected. They may have been stopped in order to go back."""

    def __bool__(self) -> bool:
        return bool(self.older or self.absent)


def start_mark(format: int) -> bytes:
    """Return the `LogOptions.start_mark` of the release with this format. Those before format 7 have none."""
    return format.to_bytes(2, "big")


def stored_period(storage: t.Storage) -> RollbackPeriod:
    """Return the period in the tables of partition 0, or else one that has not begun."""
    new = RollbackPeriod(FORMAT_VERSION, storage.get(t.META, b"", HISTORY_START) or 0)
    content = storage.get(t.DOCUMENTS, b"", PERIOD_DOCUMENT.encode())
    stored = new if content is None else msgspec.json.decode(content, type=RollbackPeriod)
    return stored if (stored.format, stored.history_start_ms) == (new.format, new.history_start_ms) else new


def inherit_period(period: RollbackPeriod, *, sole_term: int, previous_term: int | None) -> RollbackPeriod:
    """Return the period that a new leader continues. ``previous_term`` is that of the entry before its first."""
    is_unbroken = not (sole_term or period.sole_term) or period.sole_term == previous_term
    return replace(period, since_ms=period.since_ms if is_unbroken else 0, sole_term=sole_term)


def advance_period(
    period: RollbackPeriod, laggards: Laggards, starts: Iterable[Iterable[bytes]], now_ms: int
) -> RollbackPeriod:
    """Begin or restart the period. ``starts`` has those of each connected node, latest first.

    A member that is absent, is new or has an empty disk does not restart it.
    """
    mark = start_mark(FORMAT_VERSION)
    latest_older = {next((each for each in of_node if not each.endswith(mark)), b"") for of_node in starts} - {b""}
    if period.since_ms and not laggards.older and latest_older.issubset(period.older_starts):
        return period
    if laggards:
        return replace(period, since_ms=0)
    return replace(period, since_ms=now_ms, older_starts=tuple(sorted(latest_older.union(period.older_starts))))


def recorded_format(storage: t.Storage) -> int:
    """Return the format of the newest entry that was applied to a partition's tables."""
    return storage.get(t.META, b"", t.FORMAT) or FIRST_FORMAT


def offline_format(partitions: Iterable[t.Storage]) -> int:
    """Return the format in which a recovery or a repartitioning applies commands. Neither finishes an upgrade."""
    return max([PEER_FORMAT_MIN, *map(recorded_format, partitions)])
