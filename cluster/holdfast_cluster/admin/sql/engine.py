"""Runs one statement in SQLite, over virtual tables that fetch their rows from the partitions.

::

    statement ─▶ dialect ─▶ SQLite ──▶ table: which columns, which comparisons ──▶ fetch ──▶ rows of all partitions
                              ▲                                                                        │
                              └────────────────────────────────────────────────────────────────────────┘

Each statement gets its own read-only connection, which holds no data and has limits on time, rows and memory.
Everything here runs in a worker thread.

The column ``scope`` is the namespace of an object's key. A filter on ``service_key`` is pushed down to the partitions
only if the scope is known, because the same key in two scopes names two objects.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import apsw
import msgspec

from holdfast_cluster.admin.sql.callers import CALLER_COLUMNS
from holdfast_cluster.admin.sql.columns import (
    ARROW,
    COLUMNS,
    INVOCATIONS,
    KEYS,
    ROW_COUNT,
    SCHEMA_COLUMNS,
    SCHEMA_TABLE,
    WHOLE_INPUT,
    Column,
    QueryError,
    QueryLimitExceeded,
    Result,
    Row,
    Type,
    Value,
)
from holdfast_cluster.admin.sql.dialect import runtime
from holdfast_cluster.admin.sql.dialect.translation import Translation, translate
from holdfast_cluster.admin.sql.scan.pages import ID_COLUMNS, MAY_CONTAIN, Filter
from holdfast_proto.system.wall_clock import wall_clock_ms

STATEMENT_BYTES_MAX = 100_000
ROWS_MAX = 100_000
"""The maximum number of rows in a result. Larger results must be paged."""
RESULT_BYTES_MAX = 64 * 1024 * 1024
"""The maximum total size of the strings and blobs in a result."""
MEMORY_BYTES_MAX = 256 * 1024 * 1024
"""SQLite's heap limit for sorting and grouping, shared by all running queries."""
STEPS_PER_DEADLINE_CHECK = 10_000
"""The number of SQLite VM instructions between two checks of the deadline."""

Fetch = Callable[[str, tuple[str, ...], tuple[Filter, ...]], Iterator[Sequence[Row]]]
"""Yields pages of rows, given a table, columns and filters. May raise QueryLimitExceeded between two pages."""

Newest = Callable[[str, tuple[Filter, ...], int, bool], tuple[int, Iterator[str]]]
"""Lists invocation ids by creation time, given a table, filters, an offset, and whether the oldest come first.

The default order is ``created_at DESC, id``. The ids include all that match the filters, and possibly others. It
returns the part of the offset that it has applied, and the ids. Raises FullSortRequired if it cannot continue.
"""
PUSHED_VALUES_MAX = 10_000
LOOKUP_BATCH_ROWS = 100
LOOKUP_MISSES_MAX = 2_000
"""The maximum number of look-ups that may yield no wanted row. Beyond it, sorting all rows is faster."""
_NEWEST_FIRST = (("created_at", True), ("id", False))
_OLDEST_FIRST = (("created_at", False), ("id", False))

_OPERATORS = {
    apsw.SQLITE_INDEX_CONSTRAINT_EQ: "=",
    apsw.SQLITE_INDEX_CONSTRAINT_LT: "<",
    apsw.SQLITE_INDEX_CONSTRAINT_LE: "<=",
    apsw.SQLITE_INDEX_CONSTRAINT_GT: ">",
    apsw.SQLITE_INDEX_CONSTRAINT_GE: ">=",
    apsw.SQLITE_INDEX_CONSTRAINT_MATCH: MAY_CONTAIN,
}
_LIMIT_AND_OFFSET = (apsw.SQLITE_INDEX_CONSTRAINT_LIMIT, apsw.SQLITE_INDEX_CONSTRAINT_OFFSET)
_ESTIMATED_ROWS = {"id": 1.0, "canonical_id": 1.0, "service_key": 10.0, "value": 10.0, "service_name": 1_000.0}
"""The estimated number of rows that match an equality on each column."""
_LAST_COLUMN_BIT = 63
"""SQLite names the used columns in 64 bits. The last one stands for all columns from there on."""
_LARGE_ROW_ESTIMATE = 1_000_000.0
_ALLOWED = frozenset({apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_RECURSIVE, apsw.SQLITE_FUNCTION})


apsw.hard_heap_limit(MEMORY_BYTES_MAX)


class FullSortRequired(Exception):
    """Listing ids by creation time is impossible or too slow, so the statement must run again with a full sort."""


class _NoRowid(Exception):
    """SQLite needs rowids of the named table, for ``OR`` over several look-ups or for a RIGHT JOIN."""


class _Strategy(msgspec.Struct):
    """The optimizations that are enabled for a statement. If one fails, the statement runs again without it."""

    newest: Newest | None
    skips: bool
    """Whether tables may apply the OFFSET.

    For ``(a, b) > (1, 2)`` SQLite passes a table only ``a >= 1`` but also the OFFSET, which would skip wrong rows.
    """
    about_scope: bool
    """Whether a condition names the scope. If none does, a key that is looked up is assumed to have no scope."""
    whole_sets: bool
    """Whether SQLite passes the values of ``IN`` all at once; see `shortcuts.never_empty`."""
    with_rowids: set[str] = set()
    """The tables that also read each row's key, to compute a rowid."""


def run(
    statement: str, fetch: Fetch, seconds_max: float, *, rows_max: int = ROWS_MAX, newest: Newest | None = None
) -> Result:
    """Run a statement and return its result. Raises QueryError, and any exception of ``fetch``."""
    if len(statement) > STATEMENT_BYTES_MAX:
        raise QueryError(f"the statement has {len(statement):,} characters, the limit is {STATEMENT_BYTES_MAX:,}")
    deadline = time.monotonic() + seconds_max
    late = QueryLimitExceeded(f"the query took more than {seconds_max:g} s; narrow it, for example by id or service")

    translation = translate(statement, wall_clock_ms())
    strategy = _Strategy(
        newest if " LIMIT " in translation.sql else None,
        skips=not translation.has_row_values,
        about_scope=translation.names_scope,
        whole_sets=not translation.sets_may_be_empty,
    )

    def read() -> Result:
        connection = _connect(translation.sql, fetch, strategy)
        connection.set_progress_handler(lambda: time.monotonic() > deadline, STEPS_PER_DEADLINE_CHECK)
        try:
            return _read(connection, translation, rows_max)
        finally:
            connection.close(force=True)

    try:
        while True:
            try:
                return read()
            except FullSortRequired:
                strategy.newest = None
            except _NoRowid as error:
                strategy.with_rowids.add(str(error))
    except apsw.InterruptError:
        raise late from None
    except apsw.NoMemError:
        raise QueryLimitExceeded(
            f"the query needs more than {MEMORY_BYTES_MAX >> 20} MiB; sort or group less"
        ) from None
    except (apsw.Error, UnicodeEncodeError, ValueError) as error:
        raise QueryError(str(error)) from None


def _read(connection: apsw.Connection, translation: Translation, rows_max: int) -> Result:
    cursor = connection.cursor()
    columns = translation.columns
    rows: list[Row] = []
    size = 0
    for row in cursor.execute(translation.sql):
        columns = columns or tuple(Column(name, Type.SCALAR) for name, _ in cursor.get_description())
        rows.append(row)
        size += sum([len(value) for value in row if type(value) is str or type(value) is bytes])
        if len(rows) > rows_max:
            raise QueryLimitExceeded(f"the result has more than {rows_max:,} rows, the limit; add a LIMIT")
        if size > RESULT_BYTES_MAX:
            raise QueryLimitExceeded(f"the result has more than {RESULT_BYTES_MAX >> 20} MiB, the limit; add a LIMIT")
    return Result(columns or (), rows)


# ---------------------------------------------------------------- connection


def _connect(sql: str, fetch: Fetch, strategy: _Strategy) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute("PRAGMA case_sensitive_like = ON; PRAGMA temp_store = MEMORY")  # as in PostgreSQL
    connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)  # a quoted name is never taken for a string
    if SCHEMA_TABLE in sql:
        _describe_tables(connection)
    for table in COLUMNS:
        connection.create_module(
            table,
            _Module(table, fetch, strategy),
            use_bestindex_object=True,
            eponymous=True,
            eponymous_only=True,
            read_only=True,
        )
    for name, function in runtime.SCALARS.items():
        if name in sql:
            connection.create_scalar_function(name, function, deterministic=True)
    if " MATCH " in sql:  # It is only a hint; see `shortcuts.by_input`.
        connection.create_scalar_function("match", lambda *_: True, 2, deterministic=True)
    connection.create_aggregate_function(runtime.FirstValue.NAME, runtime.FirstValue, 1)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, RESULT_BYTES_MAX)
    connection.limit(apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1_000)
    connection.limit(apsw.SQLITE_LIMIT_ATTACHED, 1)
    connection.authorizer = _authorize
    return connection


def _authorize(operation: int, first: str | None, second: str | None, database: str | None, by: str | None) -> int:
    return int(apsw.SQLITE_OK if operation in _ALLOWED else apsw.SQLITE_DENY)


def _describe_tables(connection: apsw.Connection) -> None:
    connection.execute("ATTACH ':memory:' AS information_schema")
    connection.execute(f"CREATE TABLE {SCHEMA_TABLE} ({', '.join(column.name for column in SCHEMA_COLUMNS)})")
    connection.executemany(
        f"INSERT INTO {SCHEMA_TABLE} VALUES ('restate', 'public', ?, ?, ?, ?, 'YES')",
        [
            (table, column.name, place, ARROW[column.type])
            for table, columns in COLUMNS.items()
            for place, column in enumerate(columns)
        ],
    )


# ---------------------------------------------------------------- tables


class _Module:
    def __init__(self, name: str, fetch: Fetch, strategy: _Strategy) -> None:
        self.name = name
        self.fetch = fetch
        self.strategy = strategy

    def Connect(self, connection: apsw.Connection, module: str, database: str, table: str) -> tuple[str, _Table]:
        declared = ", ".join(f'"{column.name}" {column.type.declared}' for column in COLUMNS[self.name])
        # It comes first so that it never shares `_LAST_COLUMN_BIT`: a scan that has it merges equal rows.
        return f'CREATE TABLE ignored ("{ROW_COUNT}" INT HIDDEN, {declared})', _Table(self)


class _Plan(msgspec.Struct, frozen=True):
    columns: tuple[str, ...]
    comparisons: tuple[tuple[str, str], ...]  # column and operator, in the order of the arguments
    by_time: bool
    oldest: bool = False  # whether the oldest rows come first
    all_wanted: bool = False  # whether SQLite applies no further conditions
    skips: bool = False  # whether the last argument is the OFFSET
    unscoped: bool = False  # scope IS NULL


class _Table:
    def __init__(self, module: _Module) -> None:
        self.name = module.name
        self.fetch = module.fetch
        self.strategy = module.strategy
        self.newest = self.strategy.newest if self.name in INVOCATIONS else None
        self.columns = (Column(ROW_COUNT, Type.U64), *COLUMNS[self.name])
        self.types = {column.name: column.type for column in self.columns}
        self.key: tuple[str, ...] = ()
        if self.name in self.strategy.with_rowids:
            self.key = KEYS.get(self.name) or tuple(column.name for column in COLUMNS[self.name])
        self.plans: list[_Plan] = []

    def BestIndexObject(self, index: apsw.IndexInfo) -> bool:
        comparisons: list[tuple[str, str]] = []
        rows = _LARGE_ROW_ESTIMATE
        ends: dict[int, int] = {}
        unscoped = False
        for number in range(index.nConstraint):
            kind, is_usable = index.get_aConstraint_op(number), index.get_aConstraint_usable(number)
            if kind in _LIMIT_AND_OFFSET and is_usable:
                ends[kind] = number
                continue
            operator = _OPERATORS.get(kind)
            place = index.get_aConstraint_iColumn(number)
            if place < 0 or not is_usable:
                continue
            column = self.columns[place]
            unscoped |= column.name == "scope" and kind == apsw.SQLITE_INDEX_CONSTRAINT_ISNULL
            if operator is None or column.name in CALLER_COLUMNS or index.get_aConstraint_collation(number) != "BINARY":
                continue
            if column.type is Type.KEY:  # partitions hold it as a signed integer, which sorts differently
                continue
            comparisons.append((column.name, operator))
            index.set_aConstraintUsage_argvIndex(number, len(comparisons))
            if index.get_aConstraintUsage_in(number):
                index.set_aConstraintUsage_in(number, self.strategy.whole_sets)
            elif column.type is Type.TIME:
                index.set_aConstraintUsage_omit(number, True)
            rows = min(
                rows,
                _ESTIMATED_ROWS.get(column.name, _LARGE_ROW_ESTIMATE / 2)
                if operator == "="
                else _LARGE_ROW_ESTIMATE / 2,
            )
        places = index.colUsed
        used = tuple(each.name for place, each in enumerate(self.columns) if min(place, _LAST_COLUMN_BIT) in places)
        used += tuple(name for name in self.key if name not in used)
        ordered = [
            (self.columns[place].name if place >= 0 else "", index.get_aOrderBy_desc(number))
            for number in range(index.nOrderBy)
            if (place := index.get_aOrderBy_iColumn(number)) < len(self.columns)
        ]
        oldest = tuple(ordered) == _OLDEST_FIRST[: index.nOrderBy]
        by_time = (
            self.newest is not None
            and rows > LOOKUP_BATCH_ROWS
            and ROW_COUNT not in used
            and bool(ordered)
            and (oldest or tuple(ordered) == _NEWEST_FIRST[: index.nOrderBy])
        )
        index.orderByConsumed = by_time
        # SQLite passes a LIMIT only if it has also passed all of its conditions.
        all_wanted = apsw.SQLITE_INDEX_CONSTRAINT_LIMIT in ends and len(comparisons) + len(ends) == index.nConstraint
        skipped = (
            ends.get(apsw.SQLITE_INDEX_CONSTRAINT_OFFSET) if by_time and all_wanted and self.strategy.skips else None
        )
        if skipped is not None:
            index.set_aConstraintUsage_argvIndex(skipped, len(comparisons) + 1)
            index.set_aConstraintUsage_omit(skipped, True)
        index.idxNum = len(self.plans)
        index.estimatedCost, index.estimatedRows = rows, int(rows)
        self.plans.append(
            _Plan(
                columns=used,
                comparisons=tuple(comparisons),
                by_time=by_time,
                oldest=oldest,
                all_wanted=all_wanted,
                skips=skipped is not None,
                unscoped=unscoped,
            )
        )
        return True

    def Open(self) -> _Cursor:
        return _Cursor(self)

    def Disconnect(self) -> None:
        """Do nothing: the table holds no resources."""

    Destroy = Disconnect


class _Cursor:
    """Iterates over the rows of `fetch`, which hold only the columns of the plan."""

    def __init__(self, table: _Table) -> None:
        self._table = table
        self._rows: Iterator[Row] = iter(())
        self._row: Row | None = None
        self._places: dict[int, int] = {}
        self._rowid: int | None = None

    def Filter(self, number: int, _: str | None, arguments: Sequence[Any]) -> None:
        table, plan = self._table, self._table.plans[number]
        placed = {name: place for place, name in enumerate(plan.columns)}
        self._places = {
            place: placed[column.name] for place, column in enumerate(table.columns) if column.name in placed
        }
        filters = [
            Filter(column, operator, tuple((value if isinstance(value, set | frozenset) else {value}) - {None}))
            for (column, operator), value in zip(plan.comparisons, arguments, strict=False)
        ]
        pushed = tuple(item for item in filters if _can_push_down(item, table.types[item.column]))
        if hints := [Filter(WHOLE_INPUT, MAY_CONTAIN, item.values) for item in pushed if item.operator == MAY_CONTAIN]:
            pushed = (*(item for item in pushed if item.operator != MAY_CONTAIN), *hints)  # They cost most.
        if table.strategy.about_scope and not plan.unscoped and not any(map(_is_one_scope, pushed)):
            pushed = tuple(item for item in pushed if item.column != "service_key")  # it may be in any scope
        if not all(item.values for item in filters):
            self._rows = iter(())  # no comparison with NULL is true
        elif plan.by_time:
            if plan.all_wanted and len(pushed) < len(filters):
                raise FullSortRequired  # SQLite may discard rows by a condition that was not pushed down.
            self._rows = _by_time(table, plan, pushed, max(0, arguments[-1]) if plan.skips else 0)
        else:
            self._rows = chain.from_iterable(table.fetch(table.name, plan.columns, pushed))
        for name, place in placed.items():
            if table.types[name] is Type.KEY:
                self._rows = _with_key_text(self._rows, place)
        if table.key:
            self._rows = self._identified(self._rows, [placed[name] for name in table.key])
        self._row = next(self._rows, None)

    def _identified(self, rows: Iterator[Row], key: list[int]) -> Iterator[Row]:
        """Set each row's rowid to a 64-bit hash of its key. In a table without a key, equal rows are numbered."""
        seen: Counter[int] = Counter()
        for row in rows:
            self._rowid = rowid = hash(repr([row[place] for place in key]))
            if self._table.name not in KEYS:
                self._rowid ^= seen[rowid]
                seen[rowid] += 1
            yield row

    def Eof(self) -> bool:
        return self._row is None

    def Next(self) -> None:
        self._row = next(self._rows, None)

    def Column(self, place: int) -> Value:
        assert self._row is not None, "SQLite calls `Eof` first"
        return self._row[self._places[place]]

    def Rowid(self) -> int:
        if self._rowid is None:
            raise _NoRowid(self._table.name)
        return self._rowid

    def Close(self) -> None:
        self._rows = iter(())


def _with_key_text(rows: Iterator[Row], place: int) -> Iterator[Row]:
    for row in rows:
        key = row[place]
        yield (*row[:place], runtime.key_text(key % (1 << 64)), *row[place + 1 :]) if isinstance(key, int) else row


def _by_time(table: _Table, plan: _Plan, filters: tuple[Filter, ...], skipped: int) -> Iterator[Row]:
    """Yield rows lazily in the order of their creation time. Raises FullSortRequired."""
    assert table.newest is not None
    applied_offset, ids = table.newest(table.name, filters, skipped, plan.oldest)

    def found() -> Iterator[Row]:
        misses, batch_size = 0, LOOKUP_BATCH_ROWS
        while some := tuple(islice(ids, batch_size)):
            if misses >= LOOKUP_MISSES_MAX:
                raise FullSortRequired
            pages = table.fetch(table.name, (*plan.columns, "id"), (*filters, Filter("id", "=", some)))
            rows = {row[-1]: row for row in chain.from_iterable(pages)}
            yield from (rows[each] for each in some if each in rows)
            misses += len(some) - len(rows) if plan.all_wanted else len(some)
            batch_size = min(2 * batch_size, LOOKUP_MISSES_MAX)

    return islice(found(), skipped - applied_offset, None)


def _can_push_down(item: Filter, of: Type) -> bool:
    """Return whether partitions can evaluate the filter. Otherwise only SQLite does.

    Its values must be directly comparable with the column's, and few enough to send to every partition.
    """
    kinds = _COMPARABLE.get(of, (int, float))
    is_few = len(item.values) <= PUSHED_VALUES_MAX or item.column in ID_COLUMNS
    return is_few and all(type(value) in kinds for value in item.values)


_COMPARABLE: dict[Type, tuple[type, ...]] = {
    **dict.fromkeys((Type.TEXT, Type.TEXTS, Type.U32S, Type.TIME), (str,)),
    Type.BYTES: (bytes,),
}
"""All other columns hold integers."""


def _is_one_scope(item: Filter) -> bool:
    return item.column == "scope" and item.operator == "=" and len(item.values) == 1
