"""The description of an SQL table whose rows are stored in partitions, and the arguments of its functions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from holdfast_cluster.admin.sql.columns import Value
from holdfast_cluster.admin.sql.scan.grouping import RowGrouper
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.attempt import Attempt
from holdfast_partition_processor.tables.count_cache import KindCounts
from holdfast_partition_processor.tables.view import View
from holdfast_proto.journal.framing import PROTOCOL_VERSION_MAX

Position = tuple[bytes, bytes]
"""The group and sub of a stored row, which mark the position at which a page starts."""


class PartitionView(msgspec.Struct, frozen=True):
    """A view of one partition on its leader, with the node's state that some columns need."""

    number: int
    view: View
    attempt: Callable[[bytes], Attempt | None]
    catalog: Catalog
    release: str
    newest: Sequence[bytes] | None = None
    """The ids of the invocations created after `Lookup.after_ms`; None if they are not all known."""
    protocol_max: int = PROTOCOL_VERSION_MAX
    """The highest protocol version that this node uses with HTTP endpoints."""


class Lookup(msgspec.Struct, frozen=True):
    """The keys and bounds by which rows can be found without a full scan. None leaves a field unrestricted.

    They are invocation ids, an object's service and key, an attribute's name and value, and creation times.
    """

    ids: tuple[bytes, ...] | None = None
    service: str | None = None
    key: str | None = None
    attribute: str | None = None
    value: str | None = None
    after_ms: int | None = None
    before_ms: int | None = None


Read = Callable[[PartitionView, Any], Value]
Batches = Iterator[tuple[Position | None, list[Any]]]
"""Batches of rows, each with the position of its first row; None stands for the start of the table."""
Counted = Iterator[tuple[Position | None, KindCounts]]
"""Batches of grouped and counted rows, with positions as in `Batches`."""


class SqlTable(msgspec.Struct, frozen=True):
    """How one SQL table's rows are found and read."""

    find: Callable[[PartitionView, Lookup, Position | None, frozenset[str]], Iterator[tuple[Position, Any]]] | None
    """Yields rows in order from a position (inclusive). The last argument is the columns that will be read. A table
    with ``many`` does not need it."""
    read: Mapping[str, Read]
    many: Callable[[PartitionView, Lookup, Position | None, frozenset[str]], Batches] | None = None
    """Like ``find``, but unordered and in batches of hundreds, for tables that can have a million rows."""
    alike: Callable[[frozenset[str]], RowGrouper | None] = lambda columns: None
    """Returns a grouper for these columns, or None if rows cannot be grouped by them."""
    counted: Callable[[PartitionView, Position | None, RowGrouper], Counted] | None = None
    """Counts all rows by group, for tables that can have a million rows."""
