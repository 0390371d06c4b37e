"""Copies the rows of a partition's file to the files of its children, when the partitions are multiplied.

The rows are copied as they are stored, in the order of their keys. So both sides are read and written sequentially,
chunks stay compressed, and rows of an earlier format keep their layout until the new node migrates them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping

from holdfast_partition_processor.model.cluster.division import Family
from holdfast_partition_processor.model.tables import Division, TableReader
from holdfast_partition_processor.tables.errors import StoreCorrupted
from holdfast_partition_processor.tables.row_format import ChecksumMismatch, check_value, names_of
from holdfast_partition_processor.tables.store_file import FILE_TABLES, StoreFile

BATCH_ROWS_MAX = 20_000
BATCH_BYTES_MAX = 16 * 1024 * 1024
"""These two limits bound the memory. A batch ends with the row that exceeds this size."""


def copy_rows(
    parent: StoreFile, tables: TableReader, family: Family, children: Mapping[int, StoreFile]
) -> Iterator[int]:
    """Append each row to the empty ``children`` that get it, and yield the number of rows in each batch.

    ``tables`` reads the parent's rows. Raises MisplacedRow or StoreError.
    """
    for table in FILE_TABLES:
        if table.division is Division.REWRITTEN:
            continue
        heirs_of, start = family.heirs(tables, table), b""
        while batch := parent.read_stored(table.name, start, BATCH_ROWS_MAX, BATCH_BYTES_MAX):
            shares: dict[int, list[tuple[bytes, bytes]]] = defaultdict(list)
            for pair in batch:
                try:
                    names = names_of(pair[0], check_value(*pair))
                except ChecksumMismatch:
                    raise StoreCorrupted(str(parent.path), "checksum mismatch", table.name, pair[0]) from None
                for number in heirs_of(*names):
                    shares[number].append(pair)
            for number, pairs in shares.items():
                children[number].append_stored(table.name, pairs)
            parent.unmap_pages()
            start = batch[-1][0] + b"\x00"
            yield len(batch)
