"""Records the result of a step with its classes.

Operators read journals, so an object's private, excluded and undeclared attributes are left out. A row comes back as a
new object, as it does from JSON. After its state, the record of an object may have notes: the names of what was
``omitted``, and the class that was ``declared`` for it, which a reader can use if the object's own class is gone. A
``local`` class is one that no module holds, so that a replay may never define it.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from functools import cached_property, lru_cache
from typing import Any

import msgspec

from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import runs_own_code
from holdfast._values.classes import objects, rows
from holdfast._values.classes.declared import classes_in
from holdfast._values.classes.encoding import Reader, Writer
from holdfast._values.classes.names import DeclaredClasses, allows_stand_in, missing_class, stand_in
from holdfast._values.classes.serialisers import Masks, masks_of, restored_fields
from holdfast._values.classes.tags import Records
from holdfast._values.open_types import WARNINGS_MAX
from holdfast._values.parts import parts_of
from holdfast._values.placeholder import PLACEHOLDER_TAG, Placeholder
from holdfast.errors import InvalidValue

logger = SdkLogger()
CLASSES_MARK = b"classes:"
"""The prefix of such a result. No JSON begins with it, and it is text, so that nodes show it."""


class ClassSerde:
    """The serde for the results of functions with one return annotation."""

    content_type = "text/plain"

    def __init__(self, type_hint: Any) -> None:
        self.type_hint = type_hint

    @cached_property
    def declared(self) -> DeclaredClasses:
        """This is found lazily, when the forward references of nested models can be resolved."""
        return DeclaredClasses(classes_in(self.type_hint))

    def serialize(self, value: Any, *, may_query: bool = False, masks: bool = False) -> bytes:
        """``may_query`` says that the sessions of rows can be used here, and ``masks`` that custom serialisers apply.

        Raises any error of the value's own code.
        """
        return CLASSES_MARK + ResultWriter(self.declared, may_query, masks).encode(value)

    def deserialize(self, data: bytes) -> Any:
        return _Reader(self.declared).decode(data)


def dropped_fields(data: bytes, value: Any) -> Iterator[tuple[Any, str, Any]]:
    """Yield each object in ``data`` with a recorded field that its class lacks, and that field's name and JSON.

    ``value`` was read from ``data``, so it has the classes.
    """
    reader = _Reader(DeclaredClasses({kind for part in set(map(type, parts_of(value))) for kind in classes_in(part)}))
    reader.decode(data)
    for record, name, member in reader.dropped:
        yield record, name, msgspec.to_builtins(member, str_keys=True, enc_hook=_as_text)


def _as_text(value: Any) -> str:
    return PLACEHOLDER_TAG if type(value) is Placeholder else str(value)


@lru_cache(maxsize=WARNINGS_MAX)
def _warn_of_omission(kind: str, name: str) -> None:
    logger.warning(
        "a step's result is recorded without `%s.%s`, which is excluded or not a field. If the handler needs it, make "
        "it an ordinary field",
        kind,
        name,
    )


class ResultWriter(Writer):
    records = Records.STEP
    root = ("$",)

    def __init__(self, declared: DeclaredClasses, may_query: bool = False, masks: bool = False) -> None:
        super().__init__()
        self._declared = declared
        self._may_query = may_query
        self._masks = masks
        self._names: dict[type, str] = {}

    def name_of(self, kind: Any) -> str:
        if kind not in self._names:
            self._names[kind] = self._declared.name_of(kind)
        return self._names[kind]

    def object_parts(self, value: Any) -> list[Any]:
        kind = value.__class__
        masked, notes = self._masks_of(value)
        state, omitted = objects.public_state(objects.with_fields(value, masked))
        if omitted:
            notes["omitted"] = omitted
        for name in omitted:
            is_expected = not name.startswith("_") or name in objects.declared_fields(kind)
            if is_expected and getattr(value, name, None) is not None:
                _warn_of_omission(kind.__name__, name)
        if (base := self._declared.base_of(kind)) is not None:
            notes["declared"] = True if base is kind else objects.full_name(base)
            if self._declared.is_local_subclass(kind):
                notes["local"] = True
        return [state, notes] if notes else [state]

    def _masks_of(self, value: Any) -> Masks:
        return masks_of(value) if self._masks else Masks({}, {})

    def row_state(self, row: Any) -> dict[str, Any]:
        if self._may_query:
            rows.load_expired(row)
        state, excluded = rows.state_of_row(row), objects.excluded_fields(row)
        masked, notes = self._masks_of(row)
        excluded += [name for name, each in masked.items() if each is objects.ABSENT]
        fields = {name: masked.get(name, each) for name, each in state["fields"].items() if name not in excluded}
        return {"fields": fields, "given": state["given"], "unloaded": rows.unloaded_attributes(row) + excluded} | notes


class _Reader(Reader):
    def __init__(self, declared: DeclaredClasses) -> None:
        super().__init__()
        self.dropped: list[tuple[Any, str, Any]] = []
        self._declared = declared
        self._classes: dict[str, Any] = {}

    def decode(self, content: bytes) -> Any:
        try:
            return super().decode(content.removeprefix(CLASSES_MARK))
        except InvalidValue:
            raise
        except Exception as error:  # A class has changed its kind, or a package is missing.
            raise InvalidValue(f"rebuilding it raised {type(error).__name__}: {error}") from error

    def _find(self, name: str) -> Any:
        if name not in self._classes:
            self._classes[name] = self._declared.find(name)
        return self._classes[name]

    def class_named(self, name: str) -> Any:
        if (kind := self._find(name)) is None:
            raise missing_class(name)
        return kind

    def fill(self, row: Any, state: dict[str, Any]) -> None:
        rows.fill_new_row(row, state["fields"] | self._restored(row.__class__, state), state["given"])
        rows.mark_unloaded(row, state["unloaded"])

    def build_object(self, name: str, state: Any, notes: dict[str, Any] | None = None) -> Any:
        notes = notes or {}
        kind = self._local(name, state, notes["declared"]) if notes.get("local") else self._find(name)
        kind = kind or self._substitute(name, state, notes.get("declared"))
        if (fields := objects.fields_in(kind, state)) is None:
            return objects.build(kind, state)
        fields |= self._restored(kind, notes)
        names, omitted = objects.declared_fields(kind), notes.get("omitted", ())
        unknown = {field: each for field, each in fields.items() if field not in names}
        if _allows_extras(kind):
            state[2], unknown = (state[2] or {}) | unknown, {}
        value = objects.build(kind, state)
        for field in names:
            if field not in fields and field not in omitted and not hasattr(value, field):
                raise InvalidValue(f"a recorded {kind.__name__} lacks the field `{field}`: give that field a default")
        self.dropped += [(value, field, each) for field, each in unknown.items()]
        if omitted and runs_own_code(kind) and self._declared.base_of(kind) is not None:
            return self._constructed(value, fields)
        return value

    def _restored(self, kind: Any, notes: dict[str, Any]) -> dict[str, Any]:
        return restored_fields(kind, notes, is_declared=self._declared.base_of(kind) is not None)

    def _local(self, name: str, state: Any, declared: str) -> Any:
        """Return the local class if it exists and has the recorded fields. Several such classes may share a name."""
        kind, base = self._find(name), self._find(declared)
        if not allows_stand_in(base) or (fields := objects.fields_in(base, state)) is None:
            return kind
        if kind is not None and fields.keys() <= set(objects.declared_fields(kind)):
            return kind
        return stand_in(name, base, tuple(fields))

    def _substitute(self, name: str, state: Any, declared: str | bool | None) -> Any:
        """Return the declared class that holds all fields of an object whose own class is gone. Raises InvalidValue."""
        was_subclass = isinstance(declared, str)
        candidates = [self._find(str(declared))] if was_subclass else self._declared.classes if declared else []
        fitting: list[Any] = []
        for kind in filter(objects.is_data_class, candidates):
            if (fields := objects.fields_in(kind, state)) is None:
                continue
            names = set(objects.declared_fields(kind))
            if names == fields.keys() or (was_subclass and (names >= fields.keys() or _allows_extras(kind))):
                fitting.append(kind)
        if len(fitting) != 1:
            raise missing_class(name)
        return fitting[0]

    def _constructed(self, value: Any, fields: dict[str, Any]) -> Any:
        """Return ``value`` with the attributes that its constructor derives, unless that code changes a field.

        This is only for the classes that the annotation admits, whose constructors JSON would run too.
        """
        try:
            twin = objects.construct_like(value, deepcopy(fields))
            before, after = (
                ResultWriter(self._declared).encode(objects.public_state(each)[0]) for each in (value, twin)
            )
        except Exception:  # noqa: BLE001 - a validator may refuse what it has converted; the fields are all there
            logger.debug("a recorded %s can't be constructed again", type(value).__name__)
            return value
        return twin if before == after else value


def _allows_extras(kind: Any) -> bool:
    return objects.is_model(kind) and kind.model_config.get("extra") == "allow"
