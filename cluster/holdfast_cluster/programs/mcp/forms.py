"""Presents a handler's question as an MCP elicitation form, and converts the filled form to the answer.

A form is flat: its fields are strings, numbers, booleans, choices of strings, or lists of such choices. An answer that
is an object has a field for each member, and any other answer has the single field ``answer``. A value that no field
can hold is entered as JSON text.
"""

from __future__ import annotations

import json
from typing import Any

import mcp_types as mcp

from holdfast_cluster.programs.mcp import schemas
from holdfast_cluster.programs.mcp.schemas import InvalidInput, Schema
from holdfast_proto.features.questions import Question

ANSWER = "answer"
_LABELS = ("title", "description")
_KEYWORDS = {
    "string": ("minLength", "maxLength"),
    "integer": ("minimum", "maximum"),
    "number": ("minimum", "maximum"),
    "boolean": (),
}
"""The types of fields, with the constraints that a form can show. The answer is checked against all of them."""
_FORMATS = ("date", "date-time", "email", "uri")


class Form:
    """The form of one question."""

    def __init__(self, question: Question) -> None:
        self._schema = question.schema
        record = schemas.as_record(question.schema)
        self._is_record = record is not None
        members = record or schemas.as_member(ANSWER, question.schema, required=True)
        self._json_fields: set[str] = set()
        self._fields: dict[str, Schema] = {}
        for name, member in members["properties"].items():
            field = _field(member, members)
            if field is None:
                self._json_fields.add(name)
                field = _json_field(member, members)
            self._fields[name] = field
        self.params = mcp.ElicitRequestFormParams(
            message=question.message,
            requested_schema={"type": "object", "properties": self._fields, "required": members.get("required", [])},
        )

    def answer(self, content: dict[str, Any] | None) -> bytes:
        """Return the answer in a filled form, as JSON. Raises InvalidInput."""
        values = dict(content or {})
        if unknown := values.keys() - self._fields.keys():
            raise InvalidInput(f"the form has no field {min(unknown)[:80]!r}; it has {', '.join(self._fields)}")
        for name in self._json_fields & values.keys():
            try:
                values[name] = json.loads(values[name])
            except (TypeError, ValueError, RecursionError) as error:
                raise InvalidInput(f"{name}: must be a string that contains JSON: {error}") from None
        if not self._is_record and ANSWER not in values:
            raise InvalidInput(f"the field {ANSWER!r} is missing")
        for name, value in values.items():
            if isinstance(value, float) and value.is_integer() and self._fields[name]["type"] == "integer":
                values[name] = int(value)  # JSON Schema accepts 2.0 as an integer, but the handler's decoder does not.
        answer = values if self._is_record else values[ANSWER]
        schemas.validate(answer, self._schema)
        return schemas.to_json(answer)


def _field(member: Any, root: Schema) -> Schema | None:
    """Return the form field for a member's schema, or None if there is none."""
    if not isinstance(member, dict):
        return None
    options = [option for option in member.get("anyOf", ()) if option != {"type": "null"}]
    if len(options) == 1 and isinstance(options[0], dict):  # An optional value is a field that may be left out.
        member = options[0] | {name: value for name, value in member.items() if name != "anyOf"}
    member = schemas.resolved(member, root)
    field = {name: member[name] for name in (*_LABELS, "default") if member.get(name) is not None}
    kind = member.get("type")
    if (choices := _choices(member)) is not None:
        return field | choices
    if kind == "array" and isinstance(member.get("items"), dict):
        choices = _choices(schemas.resolved(member["items"], root))
        return None if choices is None else field | {"type": "array", "items": choices}
    if not isinstance(kind, str) or kind not in _KEYWORDS or "enum" in member:
        return None
    if member.get("format") in _FORMATS:
        field["format"] = member["format"]
    return field | {"type": kind} | {name: member[name] for name in _KEYWORDS[kind] if name in member}


def _choices(member: Schema) -> Schema | None:
    values = member.get("enum")
    is_choice = isinstance(values, list) and all(isinstance(value, str) for value in values)
    return {"type": "string", "enum": values} if is_choice else None


def _json_field(member: Any, root: Schema) -> Schema:
    shown = schemas.resolved(member, root) if isinstance(member, dict) else member
    return {"type": "string", "description": f"JSON that fits this schema: {json.dumps(shown)}"}
