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

from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import FIRST_FORMAT, FORMAT_VERSION, PEER_FORMAT_MIN

PERIOD_DOCUMENT = "upgrade/rollback-period"
"""The document of partition 0 that holds the `RollbackPeriod`, as JSON."""


class RollbackPeriod(msgspec.Struct, frozen=True):
    """Each leader of partition 0 that runs this release stores the period again with its own term.

    The previous release leaves no note that it has run, and ignores this document. So a term that has entries but
    did not renew the document shows that the cluster went back, or that it was restored or recovered.
    """

    format: int
    """The format that waits. A later release begins a period of its own."""
    term: int
    since_ms: int
    """Since when all members have run this release; 0 if they have not."""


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


def inherited_start(storage: t.Storage, previous_term: int | None) -> int:
    """Return the start of the rollback period that a new leader of partition 0 continues, or 0 if there is none.

    ``previous_term`` is the term of the entry before the leader's first, or None if that entry is trimmed.
    """
    content = storage.get(t.DOCUMENTS, b"", PERIOD_DOCUMENT.encode())
    if content is None:
        return 0
    period = msgspec.json.decode(content, type=RollbackPeriod)
    return period.since_ms if (period.format, period.term) == (FORMAT_VERSION, previous_term) else 0


def period_start(since_ms: int, laggards: Laggards, now_ms: int) -> int:
    """Return the start of the rollback period, given the start so far. An absent member does not restart it."""
    if laggards.older:
        return 0
    return since_ms or (0 if laggards else now_ms)


def recorded_format(storage: t.Storage) -> int:
    """Return the format of the newest entry that was applied to a partition's tables."""
    return storage.get(t.META, b"", t.FORMAT) or FIRST_FORMAT


def offline_format(partitions: Iterable[t.Storage]) -> int:
    """Return the format in which a recovery or a repartitioning applies commands. Neither finishes an upgrade."""
    return max([PEER_FORMAT_MIN, *map(recorded_format, partitions)])
