"""Translates queries: WITH, SELECT, VALUES and set operations, with their ORDER BY and LIMIT."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

from msgspec.structs import replace

from holdfast_cluster.admin.sql.columns import COLUMNS, INVOCATIONS, KEYS, QueryError
from holdfast_cluster.admin.sql.dialect import shortcuts
from holdfast_cluster.admin.sql.dialect import syntax as s
from holdfast_cluster.admin.sql.dialect.expressions import (
    Context,
    Expressions,
    not_a_position,
    order_by,
    sort_key,
)
from holdfast_cluster.admin.sql.dialect.scope import Field, Relation, Scope
from holdfast_cluster.admin.sql.dialect.sources import COLUMNS_MAX, alias_of, renamed, translate_from
from holdfast_cluster.admin.sql.dialect.typed import INTEGERS, Typed, unify

CommonTables = Mapping[str, Relation]


class Translator:
    """Translates the queries of one statement. All methods raise QueryError."""

    def __init__(self, now: Typed) -> None:
        self.context = Context(now, lambda query, scope: self._query(query, scope, scope.common_tables))

    def statement(self, query: s.Query) -> Relation:
        return self._query(query, outer=None, tables={})

    def _query(self, query: s.Query, outer: Scope | None, tables: CommonTables) -> Relation:
        tables = dict(tables)
        definitions = [self._common_table(each, outer, tables) for each in query.common_tables]
        limit = (
            "" if query.limit is None and not query.offset else f" LIMIT {-1 if query.limit is None else query.limit}"
        )
        limit += f" OFFSET {query.offset}" if query.offset else ""
        if isinstance(query.body, s.Select):
            relation = self._select(query.body, query.order, limit, outer, tables)
        else:
            relation = self._body(query.body, outer, tables)
            relation = _wrapped(relation) if relation.form == "query" else relation
            order = order_by([_result_key(relation.fields, ordering) for ordering in query.order])
            relation = replace(relation, sql=relation.sql + order + limit)
        if definitions:
            return Relation(f"WITH RECURSIVE {', '.join(definitions)} {relation.sql}", relation.fields)
        return replace(relation, form="query") if query.order or limit else relation

    def _common_table(self, table: s.CommonTable, outer: Scope | None, tables: dict[str, Relation]) -> str:
        """Translate an entry of WITH, and add it to ``tables``."""
        name = f"w{table.position}"
        if not table.recursive or not isinstance(table.query.body, s.SetOperation):
            relation = self._query(table.query, outer, tables)
        else:
            # The first operand of the UNION determines the columns that the second one sees.
            anchor = self._query(replace(table.query, body=table.query.body.left, order=()), outer, tables)
            fields = [replace(field, value=Typed("", field.value.type)) for field in anchor.fields]
            itself = Relation(name, renamed(fields, table.column_names))
            relation = self._query(table.query, outer, {**tables, table.name: itself})
            for first, final in zip(itself.fields, relation.fields, strict=True):
                types = {first.value.type, final.value.type}
                if len(types) > 1 and not types <= INTEGERS:
                    raise QueryError(f"the column {first.name} of {table.name} changes its type; CAST its first value")
        tables[table.name] = Relation(name, renamed(relation.fields, table.column_names))
        return f"{name} AS ({relation.sql})"

    def _body(self, body: s.Body, outer: Scope | None, tables: CommonTables) -> Relation:
        match body:
            case s.Query():
                return self._query(body, outer, tables)
            case s.Select():
                return self._select(body, (), "", outer, tables)
            case s.Values():
                return _values(body, Expressions(self.context, Scope(outer, tables, aggregates_refused_in="VALUES")))
            case s.SetOperation():
                left, right = self._body(body.left, outer, tables), self._body(body.right, outer, tables)
                return _set_operation(body.operator, left, right)

    def _select(
        self, select: s.Select, order: Sequence[s.Ordering], limit: str, outer: Scope | None, tables: CommonTables
    ) -> Relation:
        """Translate a SELECT. Whether its rows can be counted in bulk is known only after a first translation."""
        scope = Scope(outer, tables)
        translation = _Select(select, self.context, scope)
        relation = translation.translate(order, limit)
        if translation.table is None or scope.has_window or self.context.is_random:
            return relation
        row_count = shortcuts.row_count(scope.aggregates, alias_of(select.sources[0]))
        if row_count is None:
            return relation
        return _Select(select, self.context, Scope(outer, tables, row_count_sql=row_count)).translate(order, limit)


class _Select:
    """The translation of one SELECT."""

    def __init__(self, select: s.Select, context: Context, scope: Scope) -> None:
        self._select = select
        self._context = context
        self._scope = scope
        self._expressions = Expressions(context, scope)
        self._from = translate_from(select.sources, context, scope)
        self._items = list(islice(self._expand_stars(), COLUMNS_MAX + 1))
        if len(self._items) > COLUMNS_MAX:
            raise QueryError(f"the result has more than {COLUMNS_MAX:,} columns")
        self._aliases = {
            item.name.lower(): item.value
            for item in reversed(select.items)
            if isinstance(item, s.Item) and item.has_alias
        }
        rows = select.sources[0].rows if len(select.sources) == 1 else None
        is_stored = isinstance(rows, str) and rows in COLUMNS and rows not in scope.common_tables
        has_own_columns = is_stored and not select.sources[0].column_names
        self._reads_inputs = has_own_columns and rows == "inputs"
        is_plain = has_own_columns and scope.outer is None
        self.table = str(rows) if is_plain else None
        """The only table of a query that is no subquery. `shortcuts` apply to such queries."""

    def translate(self, order: Sequence[s.Ordering], limit: str) -> Relation:
        select, scope = self._select, self._scope
        where, group = self._where(), self._group_by()
        scope.used.clear()
        scope.aggregates_refused_in = None
        fields = tuple(map(self._field, self._items))
        scope.aliases = self._aliases
        having = "" if select.having is None else f" HAVING {self._expressions.condition(select.having, 'HAVING').sql}"
        keys = [(self._order_key(ordering.key, fields), ordering) for ordering in order]
        is_grouped = bool(group or having or scope.aggregates)
        if is_grouped:
            self._check_grouping()

        items = ", ".join(f"{field.value.sql} AS c{place}" for place, field in enumerate(fields))
        is_simple = not (is_grouped or select.distinct or scope.has_window or self._context.is_random)
        if self.table in INVOCATIONS and is_simple and keys and limit:
            alias = alias_of(select.sources[0])
            if not {field.value.sql for field in fields} <= {f'{alias}."id"', *(key.sql for key, _ in keys)}:
                ordered = order_by([sort_key(not_a_position(key), key, ordering) for key, ordering in keys])
                return Relation(
                    shortcuts.ids_first(items, self._from, alias=alias, where=where, order=ordered, limit=limit), fields
                )
        ordered = order_by([sort_key(self._position(key, fields), key, ordering) for key, ordering in keys])
        distinct = "DISTINCT " if select.distinct else ""
        sql = f"SELECT {distinct}{items}{self._from}{where}{group}{having}{ordered}{limit}"
        self._context.count(len(sql))
        return Relation(sql, fields, "select")

    def _expand_stars(self) -> Iterator[s.Item | Field]:
        scope = self._scope
        for item in self._select.items:
            if isinstance(item, s.Item):
                yield item
                continue
            fields = scope.unqualified if item.table is None else [f for f in scope.qualified if f.table == item.table]
            if not fields:
                raise QueryError(f"FROM has no table{'' if item.table is None else f' called {item.table}'} for *")
            yield from fields

    def _field(self, item: s.Item | Field) -> Field:
        """Translate a result column. It can't refer to the aliases of the others."""
        scope = self._scope
        if isinstance(item, Field):
            scope.used.append(item)
            return item
        scope.aliases = {}
        if isinstance(item.value, s.Name) and not item.has_alias and (field := scope.find(item.value)):
            return field
        return Field(table=None, name=item.name, value=self._expressions.translate(item.value))

    def _where(self) -> str:
        scope, terms = self._scope, []
        scope.aggregates_refused_in, scope.aliases = "WHERE", self._aliases
        for term in _conjuncts(self._select.where):
            scope.used.clear()
            value = self._expressions.condition(term, "WHERE")
            sql = value.filter_sql or value.sql
            if self.table in INVOCATIONS and not self._context.is_random:
                alias = alias_of(self._select.sources[0])
                sql = shortcuts.by_target(term, scope.used, sql, str(self.table), alias) or sql
            if sql != "TRUE":  # with such a term SQLite does not pass LIMIT on to a table
                terms.append(sql)
            if self._reads_inputs and (hint := shortcuts.by_input(term, alias_of(self._select.sources[0]))):
                terms.append(hint)
        return f" WHERE {' AND '.join(terms)}" if terms else ""

    def _group_by(self) -> str:
        scope, keys = self._scope, []
        scope.aggregates_refused_in = "GROUP BY"
        for node in self._select.group:
            place = _position(node, len(self._items), "GROUP BY")
            scope.aliases = self._aliases
            keys.append(self._expressions.translate(node) if place is None else self._field(self._items[place]).value)
        scope.group_keys = {key.sql for key in keys}
        return f" GROUP BY {', '.join(map(not_a_position, keys))}" if keys else ""

    def _order_key(self, node: s.Expression, fields: Sequence[Field]) -> Typed:
        place = _result_column(node, fields)
        return self._expressions.translate(node) if place is None else fields[place].value

    def _position(self, key: Typed, fields: Sequence[Field]) -> str:
        """Refer to a result column by its number, so that it is computed once."""
        place = next((place for place, field in enumerate(fields) if field.value.sql == key.sql), None)
        if place is None and self._select.distinct:
            raise QueryError("with SELECT DISTINCT, ORDER BY can only use what is selected")
        return not_a_position(key) if place is None else str(place + 1)

    def _check_grouping(self) -> None:
        """Refuse a column that may differ within a group. SQLite would return its value in an arbitrary row."""
        determined = set(self._scope.group_keys)
        for source in self._select.sources:
            is_stored = isinstance(source.rows, str) and source.rows not in self._scope.common_tables
            table, alias = str(source.rows) if is_stored else "", alias_of(source)
            if table in KEYS and all(f'{alias}."{name}"' in determined for name in KEYS[table]):
                determined.update(f'{alias}."{column.name}"' for column in COLUMNS[table])
        for field in self._scope.used:
            if field.value.sql not in determined:
                raise QueryError(f"{field.name} must be in GROUP BY, or inside an aggregate such as min({field.name})")


def _conjuncts(node: s.Expression | None) -> Iterator[s.Expression]:
    if isinstance(node, s.Operation) and node.operator == "and":
        for operand in node.operands:
            yield from _conjuncts(operand)
    elif node is not None:
        yield node


def _position(node: s.Expression, count: int, clause: str) -> int | None:
    """Return the index of the result column that a number in ORDER BY or GROUP BY stands for, or None if ``node`` is
    not a constant.
    """
    if isinstance(node, s.Operation) and node.operator == "negate" and isinstance(node.operands[0], s.Literal):
        node = s.NULL
    if not isinstance(node, s.Literal):
        return None
    if node.kind != "number" or node.text not in map(str, range(1, count + 1)):
        raise QueryError(f"a constant in {clause} must be the number of a result column, from 1 to {count}")
    return int(node.text) - 1


def _result_column(node: s.Expression, fields: Sequence[Field]) -> int | None:
    """Return the index of the result column that a key of ORDER BY names, or None for any other expression."""
    if not isinstance(node, s.Name) or node.table is not None:
        return _position(node, len(fields), "ORDER BY")
    places = [place for place, field in enumerate(fields) if field.name.lower() == node.column]
    if len({fields[place].value.sql for place in places}) > 1:
        raise QueryError(f"ORDER BY {node.column} is ambiguous: several result columns have that name")
    return places[0] if places else None


def _result_key(fields: Sequence[Field], ordering: s.Ordering) -> str:
    place = _result_column(ordering.key, fields)
    if place is None:
        raise QueryError("after UNION, INTERSECT, EXCEPT or VALUES, ORDER BY takes names or numbers of result columns")
    return sort_key(str(place + 1), fields[place].value, ordering)


def _values(body: s.Values, expressions: Expressions) -> Relation:
    if len({len(row) for row in body.rows}) > 1:
        raise QueryError("the rows of VALUES differ in length")
    columns = [
        unify([expressions.translate(node) for node in nodes], "VALUES") for nodes in zip(*body.rows, strict=True)
    ]
    rows = ", ".join(f"({', '.join(value.sql for value in row)})" for row in zip(*columns, strict=True))
    items = ", ".join(f"column{place + 1} AS c{place}" for place in range(len(columns)))
    fields = [
        Field(table=None, name=f"column{place + 1}", value=Typed(f"c{place}", each[0].type))
        for place, each in enumerate(columns)
    ]
    return Relation(f"SELECT {items} FROM (VALUES {rows})", tuple(fields), "select")


def _result_values(relation: Relation) -> list[Typed]:
    return [Typed(f"c{place}", field.value.type, field.value.literal) for place, field in enumerate(relation.fields)]


def _wrapped(relation: Relation, values: Sequence[Typed] | None = None) -> Relation:
    """Wrap the relation in a plain SELECT of ``values``, by default of all its columns."""
    items = ", ".join(f"{value.sql} AS c{place}" for place, value in enumerate(values or _result_values(relation)))
    return Relation(f"SELECT {items} FROM ({relation.sql})", relation.fields, "select")


def _set_operation(operator: str, left: Relation, right: Relation) -> Relation:
    if len(left.fields) != len(right.fields):
        raise QueryError(f"the two sides of {operator} have {len(left.fields)} and {len(right.fields)} columns")
    pairs = [unify(pair, operator) for pair in zip(_result_values(left), _result_values(right), strict=True)]
    operands = []
    # SQLite applies all set operators from left to right, so only the left operand may be a compound itself.
    for side, (relation, forms) in enumerate(((left, ("select", "compound")), (right, ("select",)))):
        values = [pair[side] for pair in pairs]
        is_unchanged = all(value.sql == f"c{place}" for place, value in enumerate(values))
        operands.append(relation.sql if is_unchanged and relation.form in forms else _wrapped(relation, values).sql)
    fields = [
        Field(table=None, name=field.name, value=Typed(f"c{place}", pairs[place][0].type))
        for place, field in enumerate(left.fields)
    ]
    return Relation(f" {operator} ".join(operands), tuple(fields), "compound")
