"""The twin of `StoreFile`: the file of a partition's tables, in memory, with what a crash leaves of it.

One write is one synced transaction: after a crash all of it is there or nothing. Rows lie in it encoded, as in the real
one, so that what is read back after a restart went through the same encoding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from holdfast_log.runtime.files import Disk, read_file, write_all
from holdfast_log.simulation.process import Process
from holdfast_partition_processor.model.tables import ALL_TABLES, CHUNKED_TABLES, INVOCATIONS, Table
from holdfast_partition_processor.tables.errors import StoreCorrupted, StoreFull, WrongStore
from holdfast_partition_processor.tables.overlay import TOMBSTONE, Overlay
from holdfast_partition_processor.tables.overlay import Rows as Changes

INJECTED = "injected into"
"""In the words of every error that a fault of the plan causes."""

Rows = dict[bytes, bytes]
Groups = dict[bytes, Rows]
Content = dict[str, Groups]


@dataclass
class TablesImage:
    """What is on the disk. ``content`` is never changed, only replaced: readers keep what they began with."""

    applied_index: int = 0
    time_ms: int = 0
    content: Content = field(default_factory=lambda: {table.name: {} for table in ALL_TABLES})
    full: bool = False
    """There is no room on the disk."""

    broken: bool = False
    """The next write fails."""


class _Copy(msgspec.Struct):
    partition: int
    applied_index: int
    content: Content


class TablesFile:
    """One process's handle on it. ``disk`` is where copies lie."""

    def __init__(self, image: TablesImage, partition: int, process: Process, disk: Disk) -> None:
        self.path = Path(f"partition-{partition}")
        self.partition = partition
        self.applied_index = image.applied_index
        self.time_ms = image.time_ms
        self.must_grow = False
        self.rows_to_migrate = 0
        self.reader = image.content
        self.tables = {table.name: StoredRows(table) for table in ALL_TABLES}
        self._image = image
        self._process = process
        self._disk = disk

    def write(self, overlay: Overlay, applied_index: int, time_ms: int) -> None:
        """Raises StoreFull, OSError."""
        self._process.point("tables: before commit")
        image = self._image
        if image.full:
            raise StoreFull("the simulated disk is full")
        if image.broken:
            image.broken = False
            raise OSError(f"{INJECTED} a checkpoint")
        content = dict(image.content)
        for name, groups, dropped in overlay.changes():
            content[name] = self.tables[name].merged(content[name], groups, dropped)
        owners = content[INVOCATIONS.name].get(b"", {})
        for table in CHUNKED_TABLES:
            assert content[table.name].keys() <= owners.keys(), "a group exists only while its invocation does"
        assert applied_index >= image.applied_index, "tables never go back"
        image.content, image.applied_index, image.time_ms = content, applied_index, time_ms
        self._process.point("tables: after commit")

    def last_invocation(self) -> bytes:
        return max(self.reader[INVOCATIONS.name].get(b"", {}), default=b"")

    def renew_reader(self) -> None:
        self.reader = self._image.content

    def unmap_pages(self) -> None:
        self.renew_reader()

    def unused_bytes(self) -> int:
        return 0

    def grow(self) -> None:
        """It always fits."""

    def close(self) -> None:
        """Nothing to let go of."""

    # ------------------------------------------------------------ copies

    def copy(self, path: Path) -> int:
        """Raises OSError."""
        image = self._image
        index, content = image.applied_index, image.content
        handle = self._disk.create(str(path))
        try:
            write_all(self._disk, handle, [msgspec.msgpack.encode(_Copy(self.partition, index, content))], 0)
        finally:
            self._disk.close(handle)
        return index

    def inspect(self, copy: Path) -> int:
        """Raises WrongStore, StoreCorrupted, OSError."""
        found = self._read_copy(copy)
        if found.partition != self.partition:
            raise WrongStore(f"{copy} holds partition {found.partition}, not {self.partition}")
        return found.applied_index

    def replace(self, copy: Path, map_bytes_initial: int) -> TablesFile:
        """Raises OSError."""
        found, image = self._read_copy(copy), self._image
        self._process.point("tables: before replacing")
        image.content, image.applied_index = found.content, found.applied_index
        self._process.point("tables: after replacing")
        self._disk.unlink(str(copy))
        return TablesFile(image, self.partition, self._process, self._disk)

    def _read_copy(self, copy: Path) -> _Copy:
        try:
            return msgspec.msgpack.decode(read_file(self._disk, str(copy)), type=_Copy)
        except msgspec.DecodeError as error:
            raise StoreCorrupted(str(copy), str(error)) from error


class StoredRows:
    """The twin of `StoredTable`."""

    def __init__(self, table: Table[Any]) -> None:
        self._name = table.name
        self._encode = table.encoder().encode
        self._decode = table.decoder().decode

    def get(self, reader: Content, group: bytes, sub: bytes) -> Any | None:
        raw = reader[self._name].get(group, {}).get(sub)
        return None if raw is None else self._decode(raw)

    def page(
        self, reader: Callable[[], Content], group: bytes, start: bytes, rows_max: int
    ) -> tuple[list[tuple[bytes, Any]], bool]:
        rows = reader()[self._name].get(group, {})
        subs = sorted(sub for sub in rows if sub >= start)
        return [(sub, self._decode(rows[sub])) for sub in subs[:rows_max]], len(subs) > rows_max

    def groups(self, reader: Callable[[], Content], prefix: bytes, start: bytes) -> Iterator[bytes]:
        yield from sorted(group for group in reader()[self._name] if group >= start and group.startswith(prefix))

    def merged(self, before: Groups, changes: Mapping[bytes, Changes], dropped: set[bytes]) -> Groups:
        after = dict(before)
        for group, changed in changes.items():
            rows = {} if group in dropped else dict(after.get(group, {}))
            for sub, row in changed.items():
                if row is TOMBSTONE:
                    rows.pop(sub, None)
                else:
                    rows[sub] = self._encode(row)
            if rows:
                after[group] = rows
            else:
                after.pop(group, None)
        return after
