"""Snapshots of tables that are in memory."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from holdfast_partition_processor.model.tables import ALL_TABLES, Storage
from holdfast_partition_processor.tables.errors import StoreError
from holdfast_partition_processor.tables.memory_store import MemoryStorage, MemoryStore

Rows = list[tuple[bytes, bytes, bytes]]  # group, sub, encoded row


class _Copy(msgspec.Struct, array_like=True):
    """The content of a snapshot: the rows of all tables after entry ``applied_index``."""

    applied_index: int
    tables: dict[str, Rows]


def encode_tables(storage: Storage, applied_index: int) -> bytes:
    """Return a snapshot of all rows, which are the state after entry ``applied_index``."""
    tables: dict[str, Rows] = {}
    for table in ALL_TABLES:
        encode = table.encoder().encode
        tables[table.name] = [
            (group, sub, encode(row))
            for group in storage.scan_groups(table, b"")
            for sub, row in storage.scan(table, group)
        ]
    return msgspec.msgpack.encode(_Copy(applied_index, tables))


def decode_tables(data: bytes, storage: Storage) -> int:
    """Load a snapshot into an empty ``storage``, and return its last entry's index. Raises msgspec.DecodeError."""
    copy = msgspec.msgpack.decode(data, type=_Copy)
    for table in ALL_TABLES:
        decode = table.decoder().decode
        for group, sub, row in copy.tables.get(table.name, []):
            storage.put(table, group, sub, decode(row))
    return copy.applied_index


class SnapshottingStore(MemoryStore):
    """A `MemoryStore` that keeps its snapshots in ``files``, by path."""

    def __init__(self, files: dict[str, bytes]) -> None:
        super().__init__()
        self._files = files

    def take_snapshot(
        self, path: str, applied_index: int, done: Callable[[int | None, BaseException | None], None]
    ) -> None:
        self._files[path] = encode_tables(self, applied_index)
        done(applied_index, None)

    async def install_snapshot(self, path: str, index: int) -> None:
        fresh = MemoryStorage()
        found = decode_tables(self._files[path], fresh)
        if found != index:
            raise StoreError(f"{path} holds the state after entry {found}, not {index}")
        self._tables = fresh._tables
