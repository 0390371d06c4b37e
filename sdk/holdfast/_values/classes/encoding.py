"""The format of values with their classes: JSON, in which an object's key ``$`` names a kind that JSON lacks::

    {"$": "Decimal", "value": "1.50"}
    {"$": "object", "value": ["shop.models:Line", {"sku": "tea"}]}
    {"$": "row", "value": ["shop.tables:Order", 0, {"fields": {"id": 7}}]}

A row has a number, and has its state only where it first occurs, because relationships form cycles. On reading, a name
only selects among the data classes that the process has already, so recorded data can't make the process call a
function of its choice. Agents and steps keep different parts of an object, so each has a `Writer` and a `Reader`.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import inspect
import json
from abc import ABC, abstractmethod
from typing import Any

from holdfast._values.changes import SCALARS
from holdfast._values.classes.objects import is_data_class
from holdfast._values.classes.rows import is_row_class, new_row
from holdfast._values.classes.table import TAGS
from holdfast._values.classes.tags import Records
from holdfast._values.parts import TEXT
from holdfast.errors import InvalidValue

TAG = "$"
_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


class _RefusedMember(InvalidValue):
    fields: tuple[str, ...] = ()
    """The keys and attributes that lead to the refused value, outermost first."""


def is_secret(kind: Any) -> bool:
    return hasattr(kind, "get_secret_value")


def is_mock(value: Any) -> bool:
    return type(value).__module__ == "unittest.mock"


def unrecordable(kind: Any) -> InvalidValue:
    advice = (
        "fetch a secret in the step that needs it"
        if is_secret(kind)
        else "use JSON values, dataclasses, Pydantic models, enums, or common types of the standard library such as "
        "datetime and Decimal"
    )
    return InvalidValue(f"a value of type {kind.__module__}.{kind.__qualname__} can't be recorded: {advice}")


class Writer(ABC):
    """Writes one value."""

    records: Records
    root: tuple[str, ...] = ()
    """What the path in an error begins with."""

    def __init__(self) -> None:
        self._rows: dict[int, int] = {}  # The number of each row, by its id.

    @abstractmethod
    def name_of(self, kind: Any) -> str: ...

    @abstractmethod
    def object_parts(self, value: Any) -> list[Any]:
        """Return what follows the name in the record of an object, beginning with its state."""

    @abstractmethod
    def row_state(self, row: Any) -> dict[str, Any]: ...

    def encode(self, value: Any) -> bytes:
        """Raises InvalidValue for a value that a `Reader` could not rebuild, and any error of the value's own code."""
        try:
            return _ENCODER.encode(self.write(value)).encode(errors="surrogatepass")
        except RecursionError:
            raise InvalidValue("a value that contains itself can't be recorded") from None
        except _RefusedMember as error:
            raise InvalidValue(f"{error} - at `{'.'.join(self.root + error.fields)}`") from None

    def write(self, value: Any) -> Any:
        kind: Any = type(value)
        if kind in SCALARS:
            return value
        if kind is list:
            return [each if type(each) in SCALARS else self.write(each) for each in value]
        if kind is dict and TAG not in value and TEXT.issuperset(map(type, value)):
            return self._write_fields(value)
        return self.write_tagged(value)

    def write_tagged(self, value: Any) -> Any:
        kind: Any = value.__class__
        if (writer := TAGS.writer(kind, self.records)) is not None:
            return {TAG: writer.tag, "value": self.write(writer.write(value))}
        if is_mock(value):
            raise InvalidValue("the value is a mock; give the mocked function a return_value that is real data")
        if not is_data_class(kind):
            if inspect.isawaitable(value):
                raise InvalidValue("the value is an awaitable; write `await` before it")
            raise unrecordable(kind)
        name = self.name_of(kind)
        if not is_row_class(kind):
            return {TAG: "object", "value": [name, *self.write(self.object_parts(value))]}
        if id(value) in self._rows:
            return {TAG: "row", "value": [name, self._rows[id(value)]]}
        number = self._rows[id(value)] = len(self._rows)
        state = self.row_state(value)
        fields = self._write_fields(state.pop("fields"))
        return {TAG: "row", "value": [name, number, {"fields": fields} | self._write_fields(state)]}

    def _write_fields(self, fields: dict[str, Any]) -> dict[str, Any]:
        written: dict[str, Any] = {}
        for name, each in fields.items():
            try:
                written[name] = each if type(each) in SCALARS else self.write(each)
            except InvalidValue as error:
                refusal = error if isinstance(error, _RefusedMember) else _RefusedMember(str(error))
                refusal.fields = (name, *refusal.fields)
                raise refusal from None
        return written


class Reader(ABC):
    """Reads one value."""

    def __init__(self) -> None:
        self._rows: dict[int, Any] = {}

    @abstractmethod
    def class_named(self, name: str) -> Any: ...

    @abstractmethod
    def build_object(self, name: str, state: Any) -> Any: ...

    @abstractmethod
    def fill(self, row: Any, state: dict[str, Any]) -> None: ...

    def decode(self, content: bytes) -> Any:
        """Raises InvalidValue if the running code lacks a recorded class."""
        return json.loads(content.decode(errors="surrogatepass"), object_hook=self._read)

    def _read(self, document: dict[str, Any]) -> Any:
        if TAG not in document:
            return document
        if (tag := document[TAG]) == "object":
            return self.build_object(*document["value"])
        if tag == "row":
            name, number, *state = document["value"]
            if number not in self._rows:
                self._rows[number] = new_row(self.class_named(name))
            if state:
                self.fill(self._rows[number], state[0])
            return self._rows[number]
        if (read := TAGS.readers.get(tag)) is None:
            raise InvalidValue(f"a recorded value has the unknown kind {tag!r}")
        return read(document["value"])
