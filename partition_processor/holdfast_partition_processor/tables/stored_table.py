"""One table as it lies in the store: look-ups, ordered scans, and the writing of an overlay.

Every method is handed the transaction, so this module knows nothing of environments, threads or durability. Scans read
chunk by chunk and look for their place again at each, so that they outlive the transaction they began with.
"""

from __future__ import annotations

import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Protocol

import google_crc32c
import msgspec

from holdfast_partition_processor.model.tables import Table
from holdfast_partition_processor.tables import row_format as rf
from holdfast_partition_processor.tables.count_cache import KINDS_MAX, CountCache, KindCounts, Part, is_between
from holdfast_partition_processor.tables.errors import StoreCorrupted
from holdfast_partition_processor.tables.overlay import TOMBSTONE, Rows

CHUNK_ROWS = 64
CHUNK_BYTES_MAX = 1024 * 1024
"""A chunk ends with the row that passes this, so that rows of 32 MiB aren't gathered."""

BULK_ROWS = 256
"""The event loop waits as long as these take."""
_LIST = b"\xdd"
"""A list in MessagePack, before its length in 32 bits."""
_NUMBER = b"\xce"
"""An unsigned number of 32 bits, as a checksum is."""

HASHED_ROWS = 200
PAUSE_SECONDS = 0.0002
"""After so many rows that are hashed in a thread beside the event loop, which would wait for the interpreter else."""


class Kinds(Protocol):
    """Tells which rows are alike in what somebody asks."""

    @property
    def question(self) -> object:
        """The same for those who ask for the same."""

    @property
    def type(self) -> Any:
        """Of the rows, when they are decoded."""

    def recognise(self, stored: list[tuple[bytes, bytes]]) -> tuple[KindCounts, list[tuple[bytes, bytes]]]:
        """Rows that are known by a part of them that was seen before: the rest is neither read nor checked. And the
        others as they are stored."""

    def learn(self, rows: list[Any]) -> None:
        """Those others, checked and decoded."""

    def count(self, rows: list[Any]) -> KindCounts: ...


class StoredTable:
    """Implements `FileTable`, with a key for each row."""

    def __init__(
        self,
        table: Table[Any],
        db: Any,
        path: str,
        library_error: type[Exception],
        counts: CountCache | None = None,
    ) -> None:
        self.name = table.name
        self._db = db
        self._path = path
        self._library_error = library_error  # what LMDB raises when it meets a damaged page
        self._table = table
        self._encode = table.encoder().encode
        self._decode = table.decoder().decode
        self._counts = counts or CountCache()
        self._reader: Any = None  # the transaction that `_cursor` belongs to
        self._cursor: Any = None

    def get(self, reader: Any, group: bytes, sub: bytes) -> Any | None:
        """Raises StoreCorrupted."""
        key = rf.group_prefix(group) + rf.sub_in_key(sub)
        try:
            value = reader.get(key, db=self._db)
        except self._library_error as error:
            raise StoreCorrupted(self._path, str(error), self.name, key) from error
        if value is None:
            return None
        body = self._checked(key, value)
        if len(sub) > rf.SUB_BYTES_MAX or rf.group_is_hashed(group):
            body = rf.split_long(body)[2]
        return self._row(key, body)

    def has_rows(self, reader: Any, group: bytes, start: bytes) -> bool:
        """Return whether the group has a row at or after ``start``, which is short enough to be in a key as it is."""
        prefix = rf.group_prefix(group)
        if reader is not self._reader:
            self._reader, self._cursor = reader, reader.cursor(self._db)
        try:
            return bool(self._cursor.set_range(prefix + start) and self._cursor.key().startswith(prefix))
        except self._library_error as error:
            raise StoreCorrupted(self._path, str(error), self.name, prefix) from error

    def page(
        self, reader: Callable[[], Any], group: bytes, start: bytes, rows_max: int
    ) -> tuple[list[tuple[bytes, StoredRow]], bool]:
        """(sub, row still encoded) of one group, ascending, from ``start`` on, and whether there may be more of them.
        ``reader`` gives the transaction of the moment."""
        prefix = rf.group_prefix(group)
        begin = len(prefix)
        if len(start) < rf.SUB_BEGIN_BYTES:
            chunk, more = self._read_chunk(reader(), prefix, prefix + start, rows_max)
            if max([len(key) for key, _ in chunk], default=0) < begin + rf.SUB_BEGIN_BYTES:
                hashed = rf.group_is_hashed(group)
                return [(key[begin:], StoredRow(self, key, value, hashed)) for key, value in chunk], more
        rows: list[tuple[bytes, StoredRow]] = []
        size = 0
        for sub, row in self._scan(reader, group, start):
            rows.append((sub, row))
            size += row.size
            if len(rows) == rows_max or size >= CHUNK_BYTES_MAX:
                return rows, True
        return rows, False

    def _scan(self, reader: Callable[[], Any], group: bytes, start: bytes) -> Iterator[tuple[bytes, StoredRow]]:
        """The same, for any length: subs that share a beginning too long for a key are put in order here."""
        prefix = rf.group_prefix(group)
        hashed = rf.group_is_hashed(group)
        cluster: list[tuple[bytes, StoredRow]] = []
        for key, value in self._chunks(reader, prefix, prefix + start[: rf.SUB_BEGIN_BYTES]):
            sub = key[len(prefix) :]
            row = StoredRow(self, key, value, hashed)
            if len(sub) < rf.SUB_BEGIN_BYTES:
                if cluster:
                    yield from sorted(cluster, key=_first)
                    cluster = []
                yield sub, row
                continue
            if len(sub) > rf.SUB_BYTES_MAX:
                row.is_long = True
                sub = rf.split_long(self._checked(key, value))[1]
            if cluster and cluster[-1][0][: rf.SUB_BEGIN_BYTES] != sub[: rf.SUB_BEGIN_BYTES]:
                yield from sorted(cluster, key=_first)
                cluster = []
            if sub >= start:
                cluster.append((sub, row))
        yield from sorted(cluster, key=_first)

    def rows(self, reader: Any, group: bytes, start: bytes, type: Any = None) -> Iterator[tuple[bytes, Any]]:
        """All rows of a group from ``start`` on, decoded, for those who read a lot; ``reader`` stays open meanwhile. A
        ``type`` with only the first fields of the table's rows skips the others. Raises StoreCorrupted."""
        prefix = rf.group_prefix(group)
        begin = len(prefix)
        decode = self._decode if type is None else msgspec.msgpack.Decoder(type).decode
        crc32c, from_bytes = google_crc32c.value, int.from_bytes
        if rf.group_is_hashed(group) or len(start) >= rf.SUB_BEGIN_BYTES:
            for sub, row in self._scan(lambda: reader, group, start):
                yield sub, row.decode()
            return
        seek, more = prefix + start, True
        while more:
            chunk, more = self._read_chunk(reader, prefix, seek, CHUNK_ROWS)
            if max([len(key) for key, _ in chunk], default=0) >= begin + rf.SUB_BEGIN_BYTES:
                for sub, row in self._scan(lambda: reader, group, seek[begin:]):
                    yield sub, row.decode()
                return
            for key, value in chunk:
                body = value[rf.CHECKSUM_BYTES :]
                if crc32c(key + body) != from_bytes(value[: rf.CHECKSUM_BYTES], "big"):
                    raise StoreCorrupted(self._path, "checksum mismatch", self.name, key)
                try:
                    yield key[begin:], decode(body)
                except msgspec.DecodeError as error:
                    raise StoreCorrupted(self._path, f"not a row of this release: {error}", self.name, key) from error
            if more:
                seek = chunk[-1][0] + b"\x00"

    def bulk(
        self, reader: Any, group: bytes, start: bytes, type: Any, changed: Mapping[bytes, Any]
    ) -> Iterator[tuple[bytes, list[Any]]]:
        """As `rows`, many at once, but for those that have ``changed``; each time with the sub where to go on. For
        tables of small rows under short names, whose number is what costs time. Raises StoreCorrupted."""
        prefix = rf.group_prefix(group)
        begin = len(prefix)
        decode = msgspec.msgpack.Decoder(list[int | type]).decode
        first_changed = prefix + min(changed) if changed else None
        try:
            with reader.cursor(self._db) as cursor:
                following = cursor.iternext() if cursor.set_range(prefix + start) else iter(())
                while chunk := list(islice(following, BULK_ROWS)):
                    if not chunk[-1][0].startswith(prefix):
                        following = iter(())
                        chunk = [pair for pair in chunk if pair[0].startswith(prefix)]
                        if not chunk:
                            return
                    last = chunk[-1][0]
                    if first_changed is not None and first_changed <= last:
                        chunk = [pair for pair in chunk if pair[0][begin:] not in changed]
                    rows = self._decoded(chunk, decode)
                    if sum([len(value) for _, value in chunk]) < CHUNK_BYTES_MAX:
                        yield last[begin:] + b"\x00", rows
                    else:  # one by one: whoever reads them may have enough after any of them
                        yield from ((key[begin:] + b"\x00", [row]) for (key, _), row in zip(chunk, rows, strict=True))
        except self._library_error as error:
            raise StoreCorrupted(self._path, str(error), self.name, prefix) from error

    def counted(
        self, reader: Any, start: bytes, kinds: Kinds, changed: Mapping[bytes, Any]
    ) -> Iterator[tuple[bytes, KindCounts]]:
        """How many rows there are of each kind, part by part, but for those that have ``changed``; each time with the
        sub where to go on. For tables with one group, as `bulk`. Raises StoreCorrupted."""
        prefix = rf.group_prefix(b"")
        row: Any = kinds.type
        decode = msgspec.msgpack.Decoder(list[int | row]).decode
        seen, behind = reader.id(), b""
        known = self._counts.of(kinds.question, seen)
        begins, touched = sorted(known), sorted([prefix + sub for sub in changed])
        counted: dict[bytes, Part] = {}
        begin = prefix + start
        try:
            with reader.cursor(self._db) as cursor:
                while True:
                    part = known.get(begin)
                    if part is None or is_between(touched, begin, part.end):
                        chunk = list(islice(cursor.iternext(), BULK_ROWS)) if cursor.set_range(begin) else []
                        if not chunk:
                            return
                        is_whole, behind = len(chunk) == BULK_ROWS, chunk[-1][0] + b"\x00"
                        place = bisect_left(begins, behind) - 1
                        if place >= 0 and begins[place] > begin:  # from there on it is known
                            is_whole, behind = True, begins[place]
                            chunk = chunk[: bisect_left(chunk, (behind,))]
                        if is_between(touched, begin, behind):
                            is_whole = False
                            chunk = [pair for pair in chunk if pair[0][len(prefix) :] not in changed]
                        found, chunk = kinds.recognise(chunk)
                        if chunk:
                            rows = self._decoded(chunk, decode)
                            kinds.learn(rows)
                            found += kinds.count(rows)
                        part = Part(behind, seen, found)
                        if is_whole and len(found) <= KINDS_MAX:
                            counted[begin] = part
                    begin = part.end
                    yield begin[len(prefix) :], part.found
        except self._library_error as error:
            raise StoreCorrupted(self._path, str(error), self.name, prefix) from error
        finally:
            self._counts.keep(kinds.question, counted)

    def _decoded(self, stored: list[tuple[bytes, bytes]], decode: Callable[[bytes], list[Any]]) -> list[Any]:
        """All as one list, in one call, in which each row stands behind its checksum."""
        crc32c = google_crc32c.value
        length = _LIST + (2 * len(stored)).to_bytes(4, "big")
        try:
            found = decode(_NUMBER.join([length, *[value for _, value in stored]]))
            if [crc32c(key + value[rf.CHECKSUM_BYTES :]) for key, value in stored] == found[::2]:
                return found[1::2]
            message = "checksum mismatch"
        except msgspec.DecodeError as error:
            message = str(error)
        for key, value in stored:
            self._checked(key, value)  # says which
        raise StoreCorrupted(self._path, message, self.name, stored[0][0])

    def twin(self) -> StoredTable:
        """The same table for another thread: cursors and decoders are not shared."""
        return StoredTable(self._table, self._db, self._path, self._library_error, self._counts)

    def groups(self, reader: Callable[[], Any], prefix: bytes, start: bytes) -> Iterator[bytes]:
        """Groups that begin with ``prefix``, ascending, from ``start`` on."""
        first, fence = max(prefix, start), rf.group_seek(prefix)
        seek = rf.group_seek(first)
        cluster: list[bytes] = []
        while True:
            try:
                with reader().cursor(self._db) as cursor:
                    found = cursor.set_range(seek)
                    key, value = cursor.item() if found else (b"", b"")
            except self._library_error as error:
                raise StoreCorrupted(self._path, str(error), self.name, seek) from error
            if not found or not key.startswith(fence):
                break
            group, hashed = rf.group_in_key(key)
            if hashed:
                group = rf.split_long(self._checked(key, value))[0]
            seek = rf.after_group(rf.group_prefix(group))
            if cluster and cluster[-1][: rf.GROUP_BEGIN_BYTES] != group[: rf.GROUP_BEGIN_BYTES]:
                yield from sorted(cluster)
                cluster = []
            if group.startswith(prefix) and group >= start:
                cluster.append(group)
            if len(group) < rf.GROUP_BEGIN_BYTES:
                yield from cluster
                cluster = []
        yield from sorted(cluster)

    def stat(self, reader: Any) -> dict[str, int]:
        """How many pages it has, by kind."""
        found: dict[str, int] = reader.stat(self._db)
        return found

    def last_sub(self, reader: Any) -> bytes:
        """Of the last row, of a table with one group."""
        with reader.cursor(self._db) as cursor:
            return bytes(cursor.key())[len(rf.group_prefix(b"")) :] if cursor.last() else b""

    def write(self, writer: Any, groups: Mapping[bytes, Rows], dropped: Iterable[bytes]) -> None:
        """Delete what there is of the groups that were ``dropped``, then bring the rows of ``groups`` to what they say,
        inside a write transaction. All rows go in one call: the library lets go of the interpreter at each, and the
        event loop wants it."""
        gone: list[bytes] = []
        prefix = rf.group_prefix(b"")
        self._counts.writes(writer.id(), (prefix + sub for sub in groups.get(b"", ())))
        with writer.cursor(self._db) as cursor:
            for group in dropped:
                begin = rf.group_prefix(group)
                found = cursor.set_range(begin)
                while found and cursor.key().startswith(begin):
                    found = cursor.delete()  # and stands on the next one
            cursor.putmulti(self._encoded(groups, gone))
        if len(gone) > writer.stat(self._db)["entries"]:
            # Rows that come and go within one checkpoint were never written: to look for each would take longer.
            with writer.cursor(self._db) as cursor:
                gone = list(set(gone).intersection(cursor.iternext(values=False))) if cursor.first() else []
        for key in gone:
            writer.delete(key, db=self._db)

    def hash_rows(self, reader: Any, update: Callable[[bytes], object]) -> int:
        """All rows as this release writes them: an earlier one may have left out fields that are new. Returns how many.
        The event loop gets the interpreter now and then. Raises StoreCorrupted."""
        count = 0
        try:
            with reader.cursor(self._db) as cursor:
                for count, (key, value) in enumerate(cursor.iternext(), 1):
                    body = self._checked(key, value)
                    row = self._encode(self._row(key, rf.split_long(body)[2] if rf.value_has_names(key) else body))
                    update(b"%d %d " % (len(key), len(row)) + key + row)
                    if count % HASHED_ROWS == 0:
                        time.sleep(PAUSE_SECONDS)
        except self._library_error as error:
            raise StoreCorrupted(self._path, str(error), self.name, b"") from error
        return count

    def _encoded(self, groups: Mapping[bytes, Rows], gone: list[bytes]) -> Iterator[tuple[bytes, bytes]]:
        """Keys and values of the rows; the keys of tombstones go to ``gone``."""
        encode, encode_value = self._encode, rf.encode_value
        for group, rows in groups.items():
            prefix = rf.group_prefix(group)
            hashed = len(group) > rf.GROUP_BEGIN_BYTES and rf.group_is_hashed(group)
            for sub, row in rows.items():
                is_long = len(sub) > rf.SUB_BYTES_MAX
                key = prefix + (rf.sub_in_key(sub) if is_long else sub)
                if row is TOMBSTONE:
                    gone.append(key)
                elif is_long or hashed:
                    yield key, encode_value(key, rf.join_long(group, sub, encode(row)))
                else:
                    yield key, encode_value(key, encode(row))

    def _chunks(self, reader: Callable[[], Any], prefix: bytes, seek: bytes) -> Iterator[tuple[bytes, bytes]]:
        more = True
        while more:
            chunk, more = self._read_chunk(reader(), prefix, seek, CHUNK_ROWS)
            yield from chunk
            if more:
                seek = chunk[-1][0] + b"\x00"

    def _read_chunk(
        self, reader: Any, prefix: bytes, seek: bytes, rows_max: int
    ) -> tuple[list[tuple[bytes, bytes]], bool]:
        """Rows from ``seek`` on, and whether there may be more behind them."""
        if reader is not self._reader:
            self._reader, self._cursor = reader, reader.cursor(self._db)
        chunk: list[tuple[bytes, bytes]] = []
        size = 0
        try:
            if self._cursor.set_range(seek):
                for key, value in self._cursor.iternext():
                    if not key.startswith(prefix):
                        break
                    chunk.append((key, value))
                    size += len(value)
                    if len(chunk) == rows_max or size >= CHUNK_BYTES_MAX:
                        return chunk, True
        except self._library_error as error:
            raise StoreCorrupted(self._path, str(error), self.name, seek) from error
        return chunk, False

    def _checked(self, key: bytes, value: bytes) -> bytes:
        try:
            return rf.check_value(key, value)
        except rf.ChecksumMismatch:
            raise StoreCorrupted(self._path, "checksum mismatch", self.name, key) from None

    def _row(self, key: bytes, body: bytes) -> Any:
        try:
            return self._decode(body)
        except msgspec.DecodeError as error:
            raise StoreCorrupted(self._path, f"not a row of this release: {error}", self.name, key) from error


class StoredRow:
    """A row as it was read, decoded when somebody wants it: most rows under an overlay are hidden by it."""

    __slots__ = ("_key", "_table", "_value", "is_long")

    def __init__(self, table: StoredTable, key: bytes, value: bytes, is_long: bool) -> None:
        self._table = table
        self._key = key
        self._value = value
        self.is_long = is_long

    @property
    def size(self) -> int:
        return len(self._value)

    def decode(self) -> Any:
        """Raises StoreCorrupted."""
        body = self._table._checked(self._key, self._value)
        return self._table._row(self._key, rf.split_long(body)[2] if self.is_long else body)


def _first(pair: tuple[bytes, StoredRow]) -> bytes:
    return pair[0]
