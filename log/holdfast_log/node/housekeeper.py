"""Keeps the journal in segments: prepares the next, removes dead ones, and empties old ones that are mostly dead.

When no further segment can be made, because the disk is full or the process has no file handle left, it says so
(`check_room`) while there is still room in those that are there, and tries again until there is.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from holdfast_log.node.options import LogOptions
from holdfast_log.record import FLAG_MOVED, RECORD_HEADER_BYTES, Record
from holdfast_log.runtime.scheduler import Submit
from holdfast_log.types import Entry, LogFull

if TYPE_CHECKING:
    from holdfast_log.wal.segment import Place, Segment
    from holdfast_log.wal.wal import Wal

logger = logging.getLogger(__name__)

DISK_IS_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
NO_MORE_FILES = frozenset({errno.EMFILE, errno.ENFILE})
"""Either way there is no further segment now, but nothing is broken."""

ROOM_BYTES_MAX = 256 * 1024
"""Kept free in the last segment of a full disk, for elections and trim points of later starts; an eighth at most."""


SOFT_ROOM_SHARE = 4
"""With less than this part of a segment left, new work is to be refused: to finish what was accepted takes room too."""


class Housekeeper:
    def __init__(
        self,
        wal: Wal,
        submit: Submit,
        later: Callable[[float, Callable[[], None]], object],
        options: LogOptions,
        *,
        on_segment: Callable[[], None],
        on_moved: Callable[[list[Record]], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """``submit`` runs jobs in a thread of its own, in order; so what is read there is read before it is removed.
        ``on_segment``: a segment was prepared. ``on_moved``: records to write."""
        self.full: str | None = None
        """Why the disk has no room for a segment, if so."""
        self.shortage: str | None = None
        """Why there is no further segment for now, in words."""
        self.stopped = False
        self._wal = wal
        self._submit = submit
        self._later = later
        self._options = options
        self._on_segment = on_segment
        self._on_moved = on_moved
        self._on_failure = on_failure
        self._preparing = False
        self._rewriting: Segment | None = None
        self._room_bytes = min(ROOM_BYTES_MAX, options.segment_bytes // 8)

    def look(self) -> None:
        """See what is to be done; after each flush."""
        if self.stopped or self._wal.at_ease:
            return
        if self._wal.needs_segment() and self.shortage is None:
            self._prepare()
        dead = self._wal.take_dead()
        if dead:
            self._submit(lambda: self._wal.remove(dead), self._removed)
            if self._rewriting in dead:
                self._rewriting = None
        if self._rewriting is None:
            self._rewrite()

    def check_room(self, payload_bytes: int, gathered_bytes: int) -> None:
        """Raises LogFull when there is no further segment and those that are there run out."""
        shortage = self.shortage
        if shortage is None:
            return
        if self._wal.room() - gathered_bytes < payload_bytes + RECORD_HEADER_BYTES + self._room_bytes:
            raise LogFull(f"{shortage}; nothing new is taken until that is over")

    def nearly_full(self) -> LogFull | None:
        """What is left is for work that was accepted before: less than a part of a segment, and no further one."""
        shortage = self.shortage
        if shortage is None or self._wal.room() >= self._options.segment_bytes // SOFT_ROOM_SHARE:
            return None
        return LogFull(f"{shortage}; what was accepted is finished, no more is taken")

    # ------------------------------------------------------------ the next segment

    def _prepare(self) -> None:
        if not self._preparing and not self.stopped:
            self._preparing = True
            plan = self._wal.plan_segment()
            self._submit(lambda: self._wal.prepare(plan), self._prepared)

    def _prepared(self, segment: Segment | None, error: BaseException | None) -> None:
        self._preparing = False
        if segment is not None:
            if self.shortage is not None:
                logger.warning("the log has a further segment again: proposals are taken")
            self.full = self.shortage = None
            self._wal.adopt(segment)
            self._on_segment()
        elif isinstance(error, OSError) and error.errno in DISK_IS_FULL | NO_MORE_FILES:
            known = self.shortage is not None
            self.full = str(error) if error.errno in DISK_IS_FULL else None
            self.shortage = (
                f"the disk of the log is full: {error}"
                if self.full is not None
                else f"the log can't open a further file: {error}"
            )
            if not known:
                logger.error("%s; proposals are refused soon", self.shortage)
            self._later(self._options.full_retry_seconds, self._prepare)
        elif error is not None:
            self._on_failure(error)

    # ------------------------------------------------------------ old segments

    def _removed(self, _: None, error: BaseException | None) -> None:
        if error is not None:
            self._on_failure(error)

    def _rewrite(self) -> None:
        options = self._options
        segment = self._wal.mostly_dead(options.rewrite_segments_behind, options.rewrite_live_share_max)
        if segment is None or self.shortage is not None:
            return
        self._rewriting = segment
        places = self._wal.places_in(segment)
        self._submit(lambda: self._wal.fetch(places), lambda entries, error: self._moved(places, entries, error))

    def _moved(self, places: Sequence[Place], entries: list[Entry] | None, error: BaseException | None) -> None:
        if entries is None:
            assert error is not None
            self._on_failure(error)
            return
        if self.stopped:
            return
        self._on_moved(
            [
                Record(place.partition, entry.kind, entry.term, entry.index, entry.payload, FLAG_MOVED)
                for place, entry in zip(places, entries, strict=True)
            ]
        )
