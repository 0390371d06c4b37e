"""Writes and reads the rows of SQLModel's tables.

A table's class skips validation, so pydantic would leave JSON's strings in its fields. `row_schema` therefore validates
the fields first, and then constructs the row. The row is a new object, outside of any session.

Relationships are not fields. They are written in one more member, as a graph, because they usually point back::

    {"id": 1, "$related": {"rows": [{"id": 7}], "links": [{"lines": [1], "customer": false}, {"order": 0}]}}

``links`` has an entry for the row itself, which has the number 0, and for each of ``rows``. An empty relationship is
left out, and ``false`` marks one that was not loaded or can't be stored, which would otherwise look empty too. A row's
class follows from the relationship that leads to it.

SQLModel is detected by duck typing, so that a program without it never imports it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import msgspec

from holdfast._values.changes import field_names
from holdfast._values.parts import parts_of
from holdfast._values.row_rules import without_rules
from holdfast.errors import InvalidValue
from holdfast_proto.values.related_rows import RELATED

_Links = dict[str, int | list[int] | bool]


class _Related(msgspec.Struct):
    rows: list[dict[str, Any]]
    links: list[_Links]


class _Fields:
    """Stands in for a table's class while pydantic validates the fields."""

    __slots__ = ("__dict__", "__pydantic_extra__", "__pydantic_fields_set__", "__pydantic_private__")


def is_table(kind: Any) -> bool:
    return hasattr(kind, "__sqlmodel_relationships__") and bool(kind.model_config.get("table"))


def check_loaded(value: Any) -> None:
    """Raise InvalidValue if a row in ``value`` would have to ask its database for a field."""
    for row in parts_of(value):
        if is_table(kind := row.__class__):
            missing = [name for name in field_names(kind) if name not in vars(row)]
            if missing and _state(row).has_identity:
                raise InvalidValue(
                    f"`{kind.__name__}.{missing[0]}` is not loaded, as after a commit. Call session.refresh(row) "
                    "before you return the row, or create the session with expire_on_commit=False"
                )


def with_relationships(row: Any, fields: Any, write_fields: Callable[[Any], Any]) -> Any:
    """Return ``fields``, the plain data of ``row``, with its relationships if it is a table's row."""
    if not (is_table(row.__class__) and isinstance(fields, dict)):
        return fields
    rows, numbers, links, written = [row], {id(row): 0}, list[_Links](), list[Any]()

    def link_to(held: Any, kind: Any) -> int | list[int] | bool:
        """Rows that can't be stored, as with a secret, count as not loaded: the program may never look at them."""
        others: list[Any] = cast("Any", held) if isinstance(held, list) else [held]
        if not is_table(kind) or any(other.__class__ is not kind for other in others):
            return False
        try:
            new = {id(other): (other, write_fields(other)) for other in others if id(other) not in numbers}
        except ValueError:
            return False
        for other, plain in new.values():
            numbers[id(other)] = len(rows)
            rows.append(other)
            written.append(plain)
        found = [numbers[id(other)] for other in others]
        return found if others is held else found[0]

    for each in rows:  # The list grows.
        state, own = _state(each), _Links()
        for name, relationship in state.mapper.relationships.items():
            if name not in state.dict:
                if (state.has_identity or name in state.callables) and relationship.lazy not in _QUERIED:
                    own[name] = False
            elif (held := state.dict[name]) is not None and (not relationship.uselist or held):
                own[name] = link_to(held, relationship.mapper.class_)
        links.append(own)
    if not links[0]:
        return cast("Any", fields)
    return cast("Any", {**fields, RELATED: {"rows": written, "links": links}})


_QUERIED = ("dynamic", "write_only")
"""The kinds of relationships that are queries, and never hold rows."""


def row_schema(schema: dict[str, Any], read: Callable[[Any, bytes], Any], *, has_rules: bool) -> dict[str, Any]:
    """Return the replacement for pydantic's core schema of a table. ``read`` builds a row of a class from JSON."""
    kind = schema["cls"]
    schema = schema if has_rules else without_rules(schema)

    def build(validated: Any) -> Any:
        fields: dict[str, Any] = validated.__dict__
        related = fields.pop(RELATED, None)
        row = kind(**fields, **(validated.__pydantic_extra__ or {}))
        row.model_fields_set.intersection_update(validated.__pydantic_fields_set__)
        if related is not None:
            _link(row, msgspec.convert(related, _Related), read)
        return row

    kept = {name: part for name, part in schema.items() if name not in ("ref", "post_init", "generic_origin")}
    model = {
        **kept,
        "cls": _Fields,
        "custom_init": False,
        "schema": _with_row_fields(schema["schema"], kind, has_rules),
    }
    named = {"ref": schema["ref"]} if "ref" in schema else {}
    return {"type": "function-after", "function": {"type": "no-info", "function": build}, "schema": model, **named}


def _with_row_fields(schema: dict[str, Any], kind: Any, has_rules: bool) -> dict[str, Any]:
    """Add `RELATED`, and allow None where a row has it until the database has filled in a value.

    Without the rules, any field may be None, but the JSON must name the primary key. The JSON of a row does, if only
    as null, and that of a caller who describes a new row does not.
    """
    if schema["type"] != "model-fields":  # It is a validator of the model.
        return {**schema, "schema": _with_row_fields(schema["schema"], kind, has_rules)}
    columns, fields = kind.__mapper__.columns, {**schema["fields"]}
    for name, field in schema["fields"].items():
        column, inner = columns.get(name), field["schema"]
        is_key = column is not None and column.primary_key
        is_filled_in = is_key or (column is not None and column.server_default is not None)
        default = inner if inner["type"] == "default" else {"type": "default", "default": None, "schema": inner}
        nullable = {"type": "nullable", "schema": default["schema"]}
        if not has_rules:
            is_set_at_flush = column is not None and (column.foreign_keys or column.default is not None)
            is_optional = not is_key and (default is inner or is_filled_in or is_set_at_flush)
            fields[name] = {**field, "schema": {**default, "schema": nullable} if is_optional else nullable}
        elif is_filled_in or kind.model_fields[name].default is None:
            fields[name] = {**field, "schema": {**default, "schema": nullable}}
    fields[RELATED] = {"type": "model-field", "schema": {"type": "default", "default": None, "schema": {"type": "any"}}}
    return {**schema, "fields": fields}


def _link(root: Any, related: _Related, read: Callable[[Any, bytes], Any]) -> None:
    """Build the related rows, and set all relationships. Raises ValueError."""
    from sqlalchemy.orm.attributes import set_attribute

    if len(related.links) != len(related.rows) + 1:
        raise ValueError(f"{RELATED} needs links for each row")
    rows, assignments = {0: root}, list[tuple[Any, str, Any]]()

    def row_at(number: int, kind: Any) -> Any:
        if number not in rows and 0 < number <= len(related.rows) and is_table(kind):
            rows[number] = read(kind, msgspec.json.encode(related.rows[number - 1]))
        if rows.get(number).__class__ is not kind:
            raise ValueError(f"{RELATED} has no {kind.__name__} with the number {number}")
        return rows[number]

    for number, links in enumerate(related.links):
        if number not in rows:
            continue  # Only a relationship that the code no longer has leads to it.
        state = _state(rows[number])
        for name, link in links.items():
            if (relationship := state.mapper.relationships.get(name)) is None:
                continue
            kind = relationship.mapper.class_
            if isinstance(link, bool):
                state.callables = {**dict(state.callables), name: NotLoaded(str(relationship))}
            elif isinstance(link, list) != relationship.uselist:
                raise ValueError(f"{RELATED} does not fit the relationship {relationship}")
            else:
                held = [row_at(each, kind) for each in link] if isinstance(link, list) else row_at(link, kind)
                assignments.append((rows[number], name, held))
    # A list comes last, because setting the other side of a relationship appends to it.
    for row, name, held in sorted(assignments, key=lambda each: isinstance(each[2], list)):
        set_attribute(row, name, held)


class NotLoaded:
    """The loader of a relationship that was not loaded, which raises as that of a detached row does."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(self, state: Any, passive: Any) -> Any:
        from sqlalchemy.orm import LoaderCallableStatus, PassiveFlag
        from sqlalchemy.orm.exc import DetachedInstanceError

        if not passive & PassiveFlag.SQL_OK:  # SQLAlchemy itself asks, to keep both sides of a relationship in step.
            return LoaderCallableStatus.PASSIVE_NO_RESULT
        raise DetachedInstanceError(
            f"{self._name} was not loaded when the row was stored: load it in the step, for example with selectinload. "
            "If it was loaded, its rows can't be stored: return them from a step to see why"
        )


def _state(row: Any) -> Any:
    import sqlalchemy  # It is installed if such a row exists.

    return sqlalchemy.inspect(row)
