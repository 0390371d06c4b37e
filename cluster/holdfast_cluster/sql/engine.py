"""Runs one statement in SQLite, whose tables ask the partitions for their rows.

::

    statement ─▶ dialect ─▶ SQLite ──▶ table: which columns, which comparisons ──▶ fetch ──▶ rows of all partitions
                              ▲                                                                        │
                              └────────────────────────────────────────────────────────────────────────┘

It has a connection of its own that holds no data and may only read, and limits on time, rows and memory. All of it
happens in a worker thread.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import apsw
import msgspec

from holdfast_cluster.sql import runtime
from holdfast_cluster.sql.callers import OF_CALLER
from holdfast_cluster.sql.columns import (
    ALIKE,
    ARROW,
    COLUMNS,
    INVOCATIONS,
    KEYS,
    SCHEMA_COLUMNS,
    SCHEMA_TABLE,
    Column,
    QueryError,
    Result,
    Row,
    TooMuch,
    Type,
    Value,
)
from holdfast_cluster.sql.dialect import Translation, translate
from holdfast_cluster.sql.pages import ID_COLUMNS, Filter

STATEMENT_BYTES_MAX = 100_000
ROWS_MAX = 100_000
"""Of an answer. Whoever wants more asks for it in parts."""
ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""Of texts and blobs."""
MEMORY_BYTES_MAX = 256 * 1024 * 1024
"""Of SQLite, for all queries at once: what sorting and grouping need."""
STEPS_PER_LOOK = 10_000
"""Of SQLite's machine, between two looks at the clock."""

Fetch = Callable[[str, tuple[str, ...], tuple[Filter, ...]], Iterator[Sequence[Row]]]
"""Table, columns and comparisons to pages of rows. Between two pages it may raise TooMuch, when it is late."""

Newest = Callable[[str, tuple[Filter, ...], int, bool], tuple[int, Iterator[str]]]
"""Ids of the newest invocations, as ``ORDER BY created_at DESC, id`` has them, or if the last argument is true of the
oldest ones: all that these comparisons leave, and perhaps others. The number is how many of the first to leave out, and
comes back as how many it did. Raises TooFew when it does not know more."""
TOLD_MAX = 10_000
LOOKED_UP_AT_ONCE = 100
LOOKED_UP_MAX = 2_000
"""In vain. To look for more one by one takes longer than to sort all."""
_NEWEST_FIRST = (("created_at", True), ("id", False))
_OLDEST_FIRST = (("created_at", False), ("id", False))

_OPERATORS = {
    apsw.SQLITE_INDEX_CONSTRAINT_EQ: "=",
    apsw.SQLITE_INDEX_CONSTRAINT_LT: "<",
    apsw.SQLITE_INDEX_CONSTRAINT_LE: "<=",
    apsw.SQLITE_INDEX_CONSTRAINT_GT: ">",
    apsw.SQLITE_INDEX_CONSTRAINT_GE: ">=",
}
_ENDS = (apsw.SQLITE_INDEX_CONSTRAINT_LIMIT, apsw.SQLITE_INDEX_CONSTRAINT_OFFSET)
_LOOKED_UP = {"id": 1.0, "canonical_id": 1.0, "service_key": 10.0, "value": 10.0, "service_name": 1_000.0}
"""How many rows a comparison with it leaves, roughly."""
_MANY = 1_000_000.0
_ALLOWED = frozenset({apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_RECURSIVE, apsw.SQLITE_FUNCTION})


apsw.hard_heap_limit(MEMORY_BYTES_MAX)


class TooFew(Exception):
    """It is better to sort all invocations."""


class _NoRowid(Exception):
    """SQLite has to recognise rows of the table that this names: for ``OR`` over several look-ups, or a RIGHT JOIN."""


class _Way(msgspec.Struct):
    """How a statement is run: the quickest way first, and again without what turned out not to work for it."""

    newest: Newest | None
    skips: bool
    """Tables may apply the OFFSET. Of ``(a, b) > (1, 2)`` SQLite tells a table only ``a >= 1``, and the OFFSET."""
    about_scope: bool
    """A condition names the scope. Without one, a key that is looked up is taken to be in no scope."""
    whole_sets: bool
    """Of ``IN``; else its values come one by one, see `shortcuts.never_empty`."""
    with_rowids: set[str] = set()
    """Tables that read the key of each row, too."""


def run(
    statement: str, fetch: Fetch, seconds_max: float, *, rows_max: int = ROWS_MAX, newest: Newest | None = None
) -> Result:
    """Raises QueryError, and whatever ``fetch`` raises."""
    if len(statement) > STATEMENT_BYTES_MAX:
        raise QueryError(f"the statement has {len(statement):,} characters, the limit is {STATEMENT_BYTES_MAX:,}")
    deadline = time.monotonic() + seconds_max
    late = TooMuch(f"the query took more than {seconds_max:g} s; ask for less, for example by id or service")

    translation = translate(statement, time.time_ns() // 1_000_000)
    way = _Way(
        newest if " LIMIT " in translation.sql else None,
        skips=not translation.has_row_values,
        about_scope=translation.names_scope,
        whole_sets=not translation.sets_may_be_empty,
    )

    def read() -> Result:
        connection = _connect(translation.sql, fetch, way)
        connection.set_progress_handler(lambda: time.monotonic() > deadline, STEPS_PER_LOOK)
        try:
            return _read(connection, translation, rows_max)
        finally:
            connection.close(force=True)

    try:
        while True:
            try:
                return read()
            except TooFew:
                way.newest = None
            except _NoRowid as error:
                way.with_rowids.add(str(error))
    except apsw.InterruptError:
        raise late from None
    except apsw.NoMemError:
        raise TooMuch(f"the query needs more than {MEMORY_BYTES_MAX >> 20} MiB; sort or group less") from None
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
            raise TooMuch(f"the answer has more than {rows_max:,} rows, the limit; add a LIMIT")
        if size > ANSWER_BYTES_MAX:
            raise TooMuch(f"the answer has more than {ANSWER_BYTES_MAX >> 20} MiB, the limit; add a LIMIT")
    return Result(columns or (), rows)


# ---------------------------------------------------------------- connection


def _connect(sql: str, fetch: Fetch, way: _Way) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute("PRAGMA case_sensitive_like = ON; PRAGMA temp_store = MEMORY")  # as elsewhere
    connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)  # a quoted name is never taken for a string
    if SCHEMA_TABLE in sql:
        _describe_tables(connection)
    for table in COLUMNS:
        connection.create_module(
            table,
            _Module(table, fetch, way),
            use_bestindex_object=True,
            eponymous=True,
            eponymous_only=True,
            read_only=True,
        )
    for name, function in runtime.SCALARS.items():
        if name in sql:
            connection.create_scalar_function(name, function, deterministic=True)
    connection.create_aggregate_function(runtime.FirstValue.NAME, runtime.FirstValue, 1)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, ANSWER_BYTES_MAX)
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
    def __init__(self, name: str, fetch: Fetch, way: _Way) -> None:
        self.name = name
        self.fetch = fetch
        self.way = way

    def Connect(self, connection: apsw.Connection, module: str, database: str, table: str) -> tuple[str, _Table]:
        declared = ", ".join(f'"{column.name}" {column.type.declared}' for column in COLUMNS[self.name])
        declared += f', "{ALIKE}" INT HIDDEN'
        return f"CREATE TABLE ignored ({declared})", _Table(self)


class _Plan(msgspec.Struct, frozen=True):
    columns: tuple[str, ...]
    comparisons: tuple[tuple[str, str], ...]  # column and operator, in the order of the arguments
    by_time: bool
    oldest: bool = False  # first
    all_wanted: bool = False  # SQLite compares nothing else
    skips: bool = False  # the last argument is how many of the first rows to leave out
    unscoped: bool = False  # scope IS NULL


class _Table:
    def __init__(self, module: _Module) -> None:
        self.name = module.name
        self.fetch = module.fetch
        self.way = module.way
        self.newest = self.way.newest if self.name in INVOCATIONS else None
        self.columns = (*COLUMNS[self.name], Column(ALIKE, Type.U64))
        self.types = {column.name: column.type for column in self.columns}
        self.key: tuple[str, ...] = ()
        if self.name in self.way.with_rowids:
            self.key = KEYS.get(self.name) or tuple(column.name for column in COLUMNS[self.name])
        self.plans: list[_Plan] = []

    def BestIndexObject(self, index: apsw.IndexInfo) -> bool:
        comparisons: list[tuple[str, str]] = []
        rows = _MANY
        ends: dict[int, int] = {}
        unscoped = False
        for number in range(index.nConstraint):
            kind, is_usable = index.get_aConstraint_op(number), index.get_aConstraint_usable(number)
            if kind in _ENDS and is_usable:
                ends[kind] = number
                continue
            operator = _OPERATORS.get(kind)
            place = index.get_aConstraint_iColumn(number)
            if place < 0 or not is_usable:
                continue
            column = self.columns[place]
            unscoped |= column.name == "scope" and kind == apsw.SQLITE_INDEX_CONSTRAINT_ISNULL
            if operator is None or column.name in OF_CALLER or index.get_aConstraint_collation(number) != "BINARY":
                continue
            if column.type is Type.KEY:  # partitions hold it as a signed integer, which sorts differently
                continue
            comparisons.append((column.name, operator))
            index.set_aConstraintUsage_argvIndex(number, len(comparisons))
            if index.get_aConstraintUsage_in(number):
                index.set_aConstraintUsage_in(number, self.way.whole_sets)
            elif column.type is Type.TIME:
                index.set_aConstraintUsage_omit(number, True)
            rows = min(rows, _LOOKED_UP.get(column.name, _MANY / 2) if operator == "=" else _MANY / 2)
        used = tuple(self.columns[place].name for place in sorted(index.colUsed) if place < len(self.columns))
        used += tuple(name for name in self.key if name not in used)
        ordered = [
            (self.columns[place].name if place >= 0 else "", index.get_aOrderBy_desc(number))
            for number in range(index.nOrderBy)
            if (place := index.get_aOrderBy_iColumn(number)) < len(self.columns)
        ]
        oldest = tuple(ordered) == _OLDEST_FIRST[: index.nOrderBy]
        by_time = (
            self.newest is not None
            and rows > LOOKED_UP_AT_ONCE
            and ALIKE not in used
            and bool(ordered)
            and (oldest or tuple(ordered) == _NEWEST_FIRST[: index.nOrderBy])
        )
        index.orderByConsumed = by_time
        # SQLite only tells a limit when it has no conditions but those that it told as well.
        all_wanted = apsw.SQLITE_INDEX_CONSTRAINT_LIMIT in ends and len(comparisons) + len(ends) == index.nConstraint
        skipped = ends.get(apsw.SQLITE_INDEX_CONSTRAINT_OFFSET) if by_time and all_wanted and self.way.skips else None
        if skipped is not None:
            index.set_aConstraintUsage_argvIndex(skipped, len(comparisons) + 1)
            index.set_aConstraintUsage_omit(skipped, True)
        index.idxNum = len(self.plans)
        index.estimatedCost, index.estimatedRows = rows, int(rows)
        self.plans.append(_Plan(used, tuple(comparisons), by_time, oldest, all_wanted, skipped is not None, unscoped))
        return True

    def Open(self) -> _Cursor:
        return _Cursor(self)

    def Disconnect(self) -> None:
        """Nothing to let go of."""

    Destroy = Disconnect


class _Cursor:
    """Rows as `fetch` gives them, which hold the columns of the plan and no others."""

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
        told = tuple(item for item in filters if _can_be_told(item, table.types[item.column]))
        if table.way.about_scope and not plan.unscoped and not any(map(_is_one_scope, told)):
            told = tuple(item for item in told if item.column != "service_key")  # it may be in any scope
        if not all(item.values for item in filters):
            self._rows = iter(())  # no comparison with NULL is true
        elif plan.by_time:
            if plan.all_wanted and len(told) < len(filters):
                raise TooFew  # SQLite may not want what it compares itself
            self._rows = _by_time(table, plan, told, max(0, arguments[-1]) if plan.skips else 0)
        else:
            self._rows = chain.from_iterable(table.fetch(table.name, plan.columns, told))
        for name, place in placed.items():
            if table.types[name] is Type.KEY:
                self._rows = _with_key_text(self._rows, place)
        if table.key:
            self._rows = self._identified(self._rows, [placed[name] for name in table.key])
        self._row = next(self._rows, None)

    def _identified(self, rows: Iterator[Row], key: list[int]) -> Iterator[Row]:
        """The rowid is a 64-bit hash of the key. Where there is none, equal rows are told apart by their number."""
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
        assert self._row is not None, "SQLite asks for `Eof` first"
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
    """As many as SQLite wants. Raises TooFew."""
    assert table.newest is not None
    left_out, ids = table.newest(table.name, filters, skipped, plan.oldest)

    def found() -> Iterator[Row]:
        in_vain, at_once = 0, LOOKED_UP_AT_ONCE
        while some := tuple(islice(ids, at_once)):
            if in_vain >= LOOKED_UP_MAX:
                raise TooFew
            pages = table.fetch(table.name, (*plan.columns, "id"), (*filters, Filter("id", "=", some)))
            rows = {row[-1]: row for row in chain.from_iterable(pages)}
            yield from (rows[each] for each in some if each in rows)
            in_vain += len(some) - len(rows) if plan.all_wanted else len(some)
            at_once = min(2 * at_once, LOOKED_UP_MAX)

    return islice(found(), skipped - left_out, None)


def _can_be_told(item: Filter, of: Type) -> bool:
    """Whether values of the column can be compared with these as they are; if not, SQLite alone does it; also when
    there are very many, which would have to travel to each partition."""
    kinds = _COMPARABLE.get(of, (int, float))
    is_few = len(item.values) <= TOLD_MAX or item.column in ID_COLUMNS
    return is_few and all(type(value) in kinds for value in item.values)


_COMPARABLE: dict[Type, tuple[type, ...]] = {
    **dict.fromkeys((Type.TEXT, Type.TEXTS, Type.U32S, Type.TIME), (str,)),
    Type.BYTES: (bytes,),
}
"""All other columns hold integers."""


def _is_one_scope(item: Filter) -> bool:
    return item.column == "scope" and item.operator == "=" and len(item.values) == 1
