"""Runs one statement in SQLite, whose tables ask the partitions for their rows.

::

    statement ─▶ dialect ─▶ SQLite ──▶ table: which columns, which comparisons ──▶ fetch ──▶ rows of all partitions
                              ▲                                                                        │
                              └────────────────────────────────────────────────────────────────────────┘

It has a connection of its own that holds no data and may only read, and limits on time, rows and memory. All of it
happens in a worker thread.
"""

from __future__ import annotations

import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any

import apsw
import msgspec

from holdfast_cluster.sql.callers import OF_CALLER
from holdfast_cluster.sql.columns import (
    ALIKE,
    ARROW,
    COLUMNS,
    INVOCATIONS,
    KEYS,
    Column,
    QueryError,
    Result,
    Row,
    TooMuch,
    Type,
    Value,
)
from holdfast_cluster.sql.dialect import asks_about_scope, for_sqlite, truths
from holdfast_cluster.sql.pages import ID_COLUMNS, Filter, as_moment
from holdfast_cluster.sql.sets import without_empty_sets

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
_ALLOWED = frozenset({apsw.SQLITE_SELECT, apsw.SQLITE_READ, apsw.SQLITE_RECURSIVE})
_ROW_VALUES = re.compile(r"(?:[<>]=?|between)\s*\(", re.IGNORECASE)
"""Of ``(a, b) > (1, 2)`` SQLite tells a table ``a >= 1`` and the OFFSET, as if that were all."""
_FORBIDDEN_FUNCTIONS = frozenset({"load_extension", "fts3_tokenizer"})


apsw.hard_heap_limit(MEMORY_BYTES_MAX)


class TooFew(Exception):
    """It is better to sort all invocations."""


class _NoRowid(Exception):
    """SQLite has to recognise rows of the table that this names: for ``OR`` over several look-ups, or a RIGHT JOIN."""


class _Way(msgspec.Struct):
    """How a statement is run: the quickest way first, and again without what turned out not to work for it."""

    newest: Newest | None
    skips: bool
    """Tables may apply the OFFSET."""
    about_scope: bool
    """A condition names the scope. Without one, a key that is looked up is taken to be in no scope."""
    whole_sets: bool
    """Of ``IN``; else its values come one by one, see `sets`."""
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

    said = for_sqlite(statement)
    with_sets = without_empty_sets(said)
    way = _Way(
        newest if "limit" in statement.lower() else None,
        skips=not _ROW_VALUES.search(statement),
        about_scope=asks_about_scope(statement),
        whole_sets=with_sets is not None,
    )

    def read() -> Result:
        connection = _connect(statement, fetch, way)
        connection.set_progress_handler(lambda: time.monotonic() > deadline, STEPS_PER_LOOK)
        try:
            return _read(connection, statement, with_sets or said, rows_max)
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
    except apsw.AuthError:
        raise QueryError("only SELECT and EXPLAIN are possible: to change something use the commands") from None
    except (apsw.Error, UnicodeEncodeError, ValueError) as error:
        raise QueryError(_in_words(error)) from None


def _in_words(error: Exception) -> str:
    message = str(error)
    if message.startswith("no such table"):
        return f"{message}; there are {', '.join(sorted(COLUMNS))}"
    return message


def _read(connection: apsw.Connection, statement: str, said: str, rows_max: int) -> Result:
    """``said`` is the statement as SQLite gets it."""
    cursor = connection.cursor()
    columns: tuple[Column, ...] = ()
    computed: tuple[bool, ...] = ()

    def described(cursor: apsw.Cursor, _: str, bindings: Any) -> bool:
        nonlocal columns, computed
        if columns:
            raise QueryError("one statement at a time")
        about = list(_unique(cursor.get_description()))
        types = dict.fromkeys(truths(statement), Type.BOOL)
        columns = tuple(
            Column(name, types.get(name) or _TYPES.get(declared or "", Type.TEXT)) for name, declared in about
        )
        computed = tuple(declared not in _TYPES and name not in types for name, declared in about)
        return True

    cursor.exec_trace = described
    rows: list[Row] = []
    size = 0
    for row in cursor.execute(said):
        rows.append(row)
        size += sum([len(value) for value in row if type(value) is str or type(value) is bytes])
        if len(rows) > rows_max:
            raise TooMuch(f"the answer has more than {rows_max:,} rows, the limit; add a LIMIT")
        if size > ANSWER_BYTES_MAX:
            raise TooMuch(f"the answer has more than {ANSWER_BYTES_MAX >> 20} MiB, the limit; add a LIMIT")
    if not columns:
        raise QueryError("the statement is empty")
    if "union" in statement.lower():  # SQLite names the types of one part only
        computed = tuple(
            computed[place] or not all(_fits(row[place], column.type) for row in rows)
            for place, column in enumerate(columns)
        )
    return Result(columns, computed, rows)


def _fits(value: Value, of: Type) -> bool:
    if of is Type.BOOL:
        return value in (None, 0, 1)
    return value is None or type(value) is _COMPARABLE.get(of, (int,))[0]


def _unique(about: Iterable[tuple[str, str | None]]) -> Iterator[tuple[str, str | None]]:
    """Two columns of one name would be one in JSON."""
    seen: Counter[str] = Counter()
    for name, declared in about:
        seen[name] += 1
        yield name if seen[name] == 1 else f"{name}:{seen[name] - 1}", declared


_TYPES = {type.value: type for type in Type}


# ---------------------------------------------------------------- connection


def _connect(statement: str, fetch: Fetch, way: _Way) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    connection.execute("PRAGMA case_sensitive_like = ON; PRAGMA temp_store = MEMORY")  # as elsewhere
    if any(word in statement.lower() for word in ("information_schema", "show", "describe")):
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
    connection.create_scalar_function("match", _matches, 2, deterministic=True)
    connection.create_scalar_function("date_trunc", _cut, 2, deterministic=True)
    connection.create_scalar_function("date_part", _part, 2, deterministic=True)
    connection.create_scalar_function("to_timestamp", as_moment, 1, deterministic=True)
    connection.create_scalar_function("starts_with", _starts_with, 2, deterministic=True)
    connection.create_scalar_function("split_part", _split, 3, deterministic=True)
    connection.create_aggregate_function("first_value", _First, 1)
    connection.create_aggregate_function("array_agg", _Listed, 1)
    connection.limit(apsw.SQLITE_LIMIT_LENGTH, ANSWER_BYTES_MAX)
    connection.limit(apsw.SQLITE_LIMIT_LIKE_PATTERN_LENGTH, 1_000)
    connection.limit(apsw.SQLITE_LIMIT_ATTACHED, 1)
    connection.authorizer = _authorize
    return connection


def _authorize(operation: int, first: str | None, second: str | None, database: str | None, by: str | None) -> int:
    if operation == apsw.SQLITE_FUNCTION:
        return int(apsw.SQLITE_DENY if second in _FORBIDDEN_FUNCTIONS else apsw.SQLITE_OK)
    return int(apsw.SQLITE_OK if operation in _ALLOWED else apsw.SQLITE_DENY)


def _describe_tables(connection: apsw.Connection) -> None:
    connection.execute("ATTACH ':memory:' AS information_schema")
    connection.execute(
        "CREATE TABLE information_schema.columns "
        "(table_catalog, table_schema, table_name, column_name, ordinal_position, data_type, is_nullable)"
    )
    connection.executemany(
        "INSERT INTO information_schema.columns VALUES ('restate', 'public', ?, ?, ?, ?, 'YES')",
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
        declared = ", ".join(f'"{column.name}" {column.type.value}' for column in COLUMNS[self.name])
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
            comparisons.append((column.name, operator))
            index.set_aConstraintUsage_argvIndex(number, len(comparisons))
            if index.get_aConstraintUsage_in(number):
                index.set_aConstraintUsage_in(number, self.way.whole_sets)
            elif column.type is Type.TIME:
                index.set_aConstraintUsage_omit(number, True)  # we know more forms of a time than SQLite does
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
    there are very many, which would have to travel to each partition. Raises QueryError."""
    if of is Type.TIME and any(type(value) is bytes for value in item.values):
        raise QueryError(f"{item.column} is a time and can't be compared with a blob")
    kinds = _COMPARABLE.get(of, (int, float))
    is_few = len(item.values) <= TOLD_MAX or item.column in ID_COLUMNS
    return is_few and all(type(value) in kinds for value in item.values)


_COMPARABLE: dict[Type, tuple[type, ...]] = {
    **dict.fromkeys((Type.TEXT, Type.TEXTS, Type.U32S), (str,)),
    Type.BYTES: (bytes,),
    Type.TIME: (str, int, float),
}
"""First what the column holds. All other columns hold integers."""


def _is_one_scope(item: Filter) -> bool:
    return item.column == "scope" and item.operator == "=" and len(item.values) == 1


# ---------------------------------------------------------------- functions


def _text(value: Any) -> str:
    """A blob is read as text, as SQLite's own functions do."""
    return value.decode(errors="replace") if type(value) is bytes else str(value)


def _matches(pattern: Any, value: Any) -> bool | None:
    """ILIKE: with the case of letters ignored."""
    if pattern is None or value is None:
        return None
    return bool(apsw.strlike(_text(pattern), _text(value)) == 0)


_KEPT = {"year": 4, "month": 7, "day": 10, "hour": 13, "minute": 16, "second": 19}
_BEGINNING = "0001-01-01T00:00:00.000Z"


def _cut(unit: Any, value: Any) -> str | None:
    """``date_trunc('hour', created_at)``: the beginning of the hour in which that time is."""
    size = _KEPT.get(str(unit).lower())
    if size is None:
        raise ValueError(f"date_trunc knows {', '.join(_KEPT)}")
    moment = as_moment(value)
    if moment is None:
        return None
    if moment is value:  # as it is when nobody can read it
        raise ValueError(f"date_trunc: {value!r:.80} is not a time")
    return str(moment)[:size] + _BEGINNING[size:]


def _part(unit: Any, value: Any) -> int | None:
    """``date_part('year', created_at)``."""
    beginning = _cut(unit, value)
    end = _KEPT[str(unit).lower()]
    return None if beginning is None else int(beginning[end - 2 if end > _KEPT["year"] else 0 : end])


def _starts_with(text: Any, beginning: Any) -> bool | None:
    return None if text is None or beginning is None else _text(text).startswith(_text(beginning))


def _split(text: Any, mark: Any, number: Any) -> str | None:
    """``split_part('a/b', '/', 2)`` is b; beyond the last part there is nothing."""
    if text is None or mark is None or number is None:
        return None
    parts = _text(text).split(_text(mark)) if mark else [_text(text)]
    return parts[number - 1] if 0 < number <= len(parts) else ""


class _First:
    """``first_value(x ORDER BY y)``: SQLite sorts."""

    def __init__(self) -> None:
        self._value: Value = None
        self._empty = True

    def step(self, value: Value) -> None:
        if self._empty:
            self._value, self._empty = value, False

    def final(self) -> Value:
        return self._value


class _Listed:
    def __init__(self) -> None:
        self._values: list[Value] = []

    def step(self, value: Value) -> None:
        self._values.append(value)

    def final(self) -> str:
        return json.dumps(self._values, ensure_ascii=False, default=repr)
