"""Reads back pydantic models whose fields are written under different names than they are read.

A field may have one name for input (``validation_alias``) and another for output (``serialization_alias``). Here the
same model is on both ends, because a handler reads the step results that it wrote. So such models are validated with a
copy of their core schema that also accepts the output names. All types and validators remain the model's own.

Computed fields are written but never read, so a model with ``extra="forbid"`` would refuse its own output. They are
removed before validation. The same copy of the schema makes the `rows` of SQLModel's tables validate their fields.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from typing import Any, cast

from holdfast._values.mode import MODE
from holdfast._values.row_rules import VALIDATORS, inside_validators
from holdfast._values.rows import is_table, row_schema
from holdfast_proto.values.related_rows import without_related_rows

_EXTRA = ("extra_forbidden", "unexpected_keyword_argument")
_FIELDS = frozenset({"model-fields", "typed-dict", "dataclass-args"})
_BASE64 = {"val_json_bytes": "base64"}
_TEXT_EDITS = ("strip_whitespace", "to_lower", "to_upper")
_NO_SCHEMAS = frozenset(
    {"metadata", "config", "cls", "default", "expected", "members", "serialization", "custom_error_context"}
)


class Reader:
    """A validator that accepts both a type's normal input and its own output.

    ``has_alias_clash`` is true if one field is written under the name by which another is read. ``computed`` holds the
    names of the computed fields that the model would refuse.
    """

    def __init__(self, schema: Any, has_alias_clash: bool, computed: set[str], config: Any = None) -> None:
        import pydantic_core

        try:  # The prebuilt validators of nested models would accept only their original names.
            self._validator: Any = cast("Any", pydantic_core.SchemaValidator)(schema, config, _use_prebuilt=False)
        except TypeError:  # Older releases of pydantic lack the option.
            self._validator = pydantic_core.SchemaValidator(schema, config)
        self.has_alias_clash = has_alias_clash
        self._computed = computed

    def read_json(self, data: bytes) -> Any:
        """Validate JSON. Raises ValueError."""
        try:
            return self._validator.validate_json(data)
        except ValueError as error:
            paths = self._computed_paths(error)
            if not paths:
                raise
        return self._validator.validate_json(json.dumps(_without(json.loads(data), paths)))

    def _computed_paths(self, error: Any) -> list[Sequence[Any]]:
        """Return the paths of the computed fields that a validation error complains about."""
        if not (self._computed and hasattr(error, "errors")):
            return []
        problems = error.errors(include_url=False, include_context=False)
        return [each["loc"] for each in problems if each["type"] in _EXTRA and each["loc"][-1] in self._computed]


class _RowReader(Reader):
    """Reads a type that holds rows. A row that its table's rules would refuse or edit is read without them."""

    def __init__(self, adapter: Any, schema: Any, has_alias_clash: bool, computed: set[str]) -> None:
        super().__init__(schema, has_alias_clash, computed)
        self._adapter = adapter
        self._may_edit = _has_part(dict(adapter.core_schema), _may_edit)

    @cached_property
    def _relaxed(self) -> Reader:
        schema = _AliasAdder(has_row_rules=False).added_to(dict(self._adapter.core_schema), {})
        return Reader(schema, self.has_alias_clash, self._computed)

    def read_json(self, data: bytes) -> Any:
        if MODE.get().enforces_row_rules:
            return super().read_json(data)
        try:
            value = super().read_json(data)
        except ValueError:
            with suppress(ValueError):  # The first error names all the problems.
                return self._relaxed.read_json(data)
            raise
        if self._may_edit and not self._is_written_as(value, data):
            with suppress(ValueError):  # Only the validators can read this JSON.
                if self._is_written_as(unedited := self._relaxed.read_json(data), data):
                    return unedited
        return value

    def _is_written_as(self, value: Any, data: bytes) -> bool:
        plain = self._adapter.dump_python(value, mode="json", by_alias=True, warnings=False)
        return bool(plain == json.loads(without_related_rows(data)))


def _may_edit(schema: dict[str, Any]) -> bool:
    return schema["type"] in VALIDATORS or edits_text(schema)


def _without(value: Any, paths: list[Sequence[Any]]) -> Any:
    for *parents, name in paths:
        holder = value
        for part in parents:
            with suppress(LookupError, TypeError):  # This part of the path names a union member.
                holder = holder[part]
        if isinstance(holder, dict):
            cast("dict[str, Any]", holder).pop(name, None)
    return value


def reader_for(type_hint: Any) -> Reader | None:
    """Return a `Reader` for the type, or None in the usual case that the type can read its own output."""
    try:
        return _cached(type_hint)
    except TypeError:  # unhashable, such as Annotated with a list in it
        return _reader_for(type_hint)


def _reader_for(type_hint: Any) -> Reader | None:
    import pydantic  # pydantic is optional, but installed if such a type exists.

    adapter: Any = pydantic.TypeAdapter(type_hint)
    schema = dict(adapter.core_schema)  # This also builds a deferred schema.
    names = _AliasAdder()
    found = names.added_to(schema, {})
    if found is schema and not names.computed:
        return None
    if names.has_rows:
        return _RowReader(adapter, found, names.has_alias_clash, names.computed)
    return Reader(found, names.has_alias_clash, names.computed)


_cached = lru_cache(maxsize=4096)(_reader_for)


def base64_reader(adapter: Any) -> Reader:
    """Return a reader for the adapter's type that takes the bytes outside models as base64; see `nested_bytes`."""
    names = _AliasAdder(has_row_rules=False)  # An SDK has written the value, so its rows have existed.
    schema = names.added_to(dict(adapter.core_schema), {})
    return Reader(_with_base64(schema), names.has_alias_clash, names.computed, _BASE64)


def _with_base64(node: Any) -> Any:
    """Copy a core schema. A dataclass may occur both inside and outside a model, so its definition exists twice."""
    if node.__class__ in (list, tuple):
        return cast("Any", node.__class__)(map(_with_base64, node))
    if node.__class__ is not dict:
        return node
    kind = node["type"] if _is_schema(node) else None
    refs = {name: f"{node[name]} base64" for name in ("ref", "schema_ref") if kind and name in node}
    if kind == "function-after" and "serialization" in node and node["schema"]["type"] == "bytes":
        return {**node, **refs, "schema": _encoded_text()}  # Base64Bytes and the like decode the text themselves.
    parts = {} if kind == "model" else {name: _with_base64(part) for name, part in _children(node)}
    made: dict[str, Any] = {**node, **parts, **refs}
    if kind == "definitions":
        made["definitions"] += node["definitions"]
    elif kind in ("dataclass", "typed-dict"):
        made["config"] = {**node.get("config", {}), **_BASE64}
    return made


def _encoded_text() -> Any:
    from pydantic_core import core_schema

    return core_schema.no_info_after_validator_function(str.encode, core_schema.str_schema())


def _read_row(kind: Any, data: bytes) -> Any:
    reader = reader_for(kind)
    assert reader is not None, "every table has a reader"
    return reader.read_json(data)


def holds_rows(type_hint: Any) -> bool:
    """Return whether a value of this type may contain the row of a table."""
    return isinstance(reader_for(type_hint), _RowReader)


def holds_sets(type_hint: Any) -> bool:
    """Return whether a value of this type may contain a set."""
    try:
        return _holds_sets_cached(type_hint)
    except TypeError:  # The hint is unhashable.
        return _holds_sets(type_hint)


def _holds_sets(type_hint: Any) -> bool:
    import pydantic

    return _has_part(pydantic.TypeAdapter(type_hint).core_schema, lambda part: part.get("type") in ("set", "frozenset"))


_holds_sets_cached = lru_cache(maxsize=4096)(_holds_sets)


def has_aliases(type_hint: Any) -> bool:
    """Return whether a value of this type may be read from members that its JSON schema does not name."""
    import pydantic

    schema = pydantic.TypeAdapter(type_hint).core_schema
    return reader_for(type_hint) is not None or _has_part(schema, lambda part: bool(part.get("validation_alias")))


def has_core_part(type_hint: Any, holds: Callable[[dict[str, Any]], bool]) -> bool:
    """Return whether ``holds`` is true for any part of the type's core schema."""
    import pydantic

    return _has_part(dict(pydantic.TypeAdapter(type_hint).core_schema), holds)


def edits_text(schema: dict[str, Any]) -> bool:
    return any(name.endswith(_TEXT_EDITS) for name in (*schema, *schema.get("config", ())))


def _is_schema(node: dict[str, Any]) -> bool:
    """Return whether the keys of a dict in a core schema are pydantic's, and not the user's field names or tags."""
    return isinstance(node.get("type"), str)


def _children(node: dict[str, Any]) -> Iterable[tuple[str, Any]]:
    """Return the members of a dict in a core schema that may hold further schemas."""
    return [each for each in node.items() if each[0] not in _NO_SCHEMAS] if _is_schema(node) else node.items()


def _has_part(node: Any, holds: Callable[[dict[str, Any]], bool]) -> bool:
    if isinstance(node, list | tuple):
        return any(_has_part(each, holds) for each in cast("Sequence[Any]", node))
    if not isinstance(node, dict):
        return False
    schema = cast("dict[str, Any]", node)
    if _is_schema(schema) and holds(schema):
        return True
    return any(_has_part(part, holds) for _, part in _children(schema))


class _AliasAdder:
    """Walks a core schema and adds each field's output name to its validation aliases."""

    def __init__(self, *, has_row_rules: bool = True) -> None:
        self._has_row_rules = has_row_rules
        self.has_alias_clash = False
        self.has_rows = False
        self.computed: set[str] = set()

    def added_to(self, node: Any, config: dict[str, Any]) -> Any:
        """Return ``node`` with the aliases added, or ``node`` itself if there are none to add."""
        if isinstance(node, list | tuple):
            items = cast("Sequence[Any]", node)
            parts = [self.added_to(item, config) for item in items]
            if all(part is item for part, item in zip(parts, items, strict=True)):
                return items
            return parts if isinstance(node, list) else tuple(parts)
        if not isinstance(node, dict):
            return node
        schema = cast("dict[str, Any]", node)
        if _is_schema(schema):
            if not self._has_row_rules and is_table((inner := inside_validators(schema)).get("cls")):
                schema = {**inner, "ref": schema["ref"]} if "ref" in schema else inner
            config = schema.get("config") or config
        changed: dict[str, Any] = {
            name: made for name, part in _children(schema) if (made := self.added_to(part, config)) is not part
        }
        if not _is_schema(schema):
            return {**schema, **changed} if changed else schema
        if schema.get("type") in _FIELDS:
            if config.get("extra_fields_behavior") == "forbid":
                self.computed |= {
                    each.get("alias") or each["property_name"] for each in schema.get("computed_fields", ())
                }
            fields = changed.get("fields", schema["fields"])
            with_names = self._fields(fields, config)
            if with_names is not fields:
                changed["fields"] = with_names
        if changed and config.get("validate_by_alias") is False and "config" in schema:
            changed["config"] = {**config, "validate_by_alias": True, "validate_by_name": True}
        if schema.get("type") == "model" and is_table(schema["cls"]):
            self.has_rows = True
            return row_schema({**schema, **changed}, _read_row, has_rules=self._has_row_rules)
        return {**schema, **changed} if changed else schema

    def _fields(self, fields: Any, config: dict[str, Any]) -> Any:
        """Add the aliases to a schema's fields, which are a list for a dataclass and a dict by name otherwise."""
        of_dataclass = isinstance(fields, list)
        listed = cast("Iterable[dict[str, Any]]", fields if of_dataclass else ())
        named = (
            {field["name"]: field for field in listed} if of_dataclass else cast("dict[str, dict[str, Any]]", fields)
        )
        read = {name: _read_as(name, field, config) for name, field in named.items()}
        written = {name: field.get("serialization_alias") or name for name, field in named.items()}
        added = {name for name in named if [written[name]] not in read[name] and named[name].get("init", True)}
        if not added:
            return fields
        keys = [path[0] for paths in read.values() for path in paths]
        self.has_alias_clash |= any(written[name] in keys for name in added)
        made = {
            name: {**field, "validation_alias": [*read[name], [written[name]]]} if name in added else field
            for name, field in named.items()
        }
        return list(made.values()) if of_dataclass else made


def _read_as(name: str, field: dict[str, Any], config: dict[str, Any]) -> list[list[Any]]:
    """Return the paths under which pydantic looks for a field in the input."""
    alias: Any = field.get("validation_alias")
    by_name = config.get("validate_by_name") or config.get("populate_by_name")
    if alias is None or config.get("validate_by_alias") is False:
        return [[name]]
    # An alias is one key, a list of paths (AliasChoices), or one path (AliasPath).
    paths: list[list[Any]] = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
    return [*paths, [name]] if by_name else paths
