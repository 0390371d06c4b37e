"""Chooses how a step's result is recorded: as JSON where that restores it, and otherwise with its classes.

JSON comes first, because it is cheaper, survives more changes of the code, and makes the conversions that `Any`
asks for. Only the step's own handler reads the result, so the second form need not suit other languages.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, TypeVar, get_args

from msgspec.structs import replace

from holdfast._calls import wire
from holdfast._calls.hints import UNDECLARED, result_hint, result_serde
from holdfast._handler.journal.rules import CLASS_RULES, LOSSLESS_RULES, VALUE_RULES
from holdfast._handler.steps.results.result_conversions import (
    with_classes_of,
    with_declared_classes,
    with_open_parts_converted,
)
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import SCALARS, LossyValue
from holdfast._values.classes.declared import has_lost_class, is_instance, why_unrecordable
from holdfast._values.classes.last_resort import NotReplaceable, serialize_with_placeholders
from holdfast._values.classes.results import CLASSES_MARK, ClassSerde
from holdfast._values.json import format_type
from holdfast._values.layouts import may_have_layout, with_layout
from holdfast._values.mode import MODE, Mode, in_mode
from holdfast._values.open_types import WARNINGS_MAX, Kept, kept_by, result_of
from holdfast._values.unset_fields import serialize_with_unset
from holdfast.errors import DefinitionError, InvalidValue
from holdfast.serde import BytesSerde, Serde, as_serde, serde_for, type_name, write_scalar
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIZE_ADVICE

logger = SdkLogger()
_MARK_START = CLASSES_MARK[0]
FORMATS_MAX = 4_096
"""Most cached formats. A lambda asks for its format in each call."""


class Oversized(Exception):
    """A result is larger than the limit."""

    def __init__(self, size: int, bytes_max: int) -> None:
        super().__init__(
            f"has {size:,} bytes, the limit is {bytes_max:,} (step_result_bytes_max of the endpoint): store it "
            f"elsewhere, and return a reference; {SIZE_ADVICE}"
        )


class _NoJson:
    """Takes the place of the serde for a type that JSON can't be read into."""

    content_type = ""

    def __init__(self, type_hint: Any, problem: str) -> None:
        self.type_hint = type_hint
        self.problem = problem

    def serialize(self, value: Any) -> bytes:
        raise InvalidValue(self.problem)

    def deserialize(self, data: bytes) -> Any:
        raise InvalidValue(self.problem)


class ResultFormat:
    """Writes and reads the results of one type."""

    def __init__(self, serde: Serde[Any], is_demanded: bool, has_classes: bool = True) -> None:
        """``is_demanded`` says that the handler has asked for the type; an annotation only describes a function."""
        self._serde = serde
        self._reads_models = getattr(serde, "reads_models", False)
        self._is_demanded = is_demanded
        self._hint = getattr(serde, "type_hint", Any)
        self._has_classes = has_classes and not isinstance(serde, BytesSerde)  # Bytes may begin with any mark.
        self._classes = ClassSerde(self._hint)
        self._is_generic = any(isinstance(each, TypeVar) for each in (self._hint, *get_args(self._hint)))
        self.json_problem = serde.problem if isinstance(serde, _NoJson) else ""
        """Why the type has no JSON; empty if it has."""

    def refusal(self, rules: int) -> str:
        """For a type without JSON: return why no result could be recorded, or "" if the function may run.

        Raises InvalidValue under earlier rules, whose journals an SDK that reads only JSON may continue.
        """
        if rules < CLASS_RULES:
            raise InvalidValue(self.json_problem)
        return why_unrecordable(self._hint)

    def write(
        self, value: Any, function: Any, rules: int, bytes_max: int, may_query: bool = False
    ) -> tuple[bytes, Any]:
        """Return the bytes of what ``function`` has returned, and what the handler reads from them.

        ``may_query`` says that the sessions of rows can be used here. Raises Oversized, and any error of the serde.
        """
        if (content := write_scalar(self._serde, value)) is not None and len(content) <= bytes_max:
            return content, value
        if rules < LOSSLESS_RULES:
            with in_mode(Mode.as_release_0_10):
                return self._write(value, function, rules, bytes_max, may_query)
        try:
            return self._write(value, function, rules, bytes_max, may_query)
        except LossyValue:
            if self._has_classes:
                with suppress(ValueError, TypeError, Oversized):  # JSON is better than a failure.
                    return self._with_classes(self._with_declared_classes(value), bytes_max, may_query)
        with in_mode(Mode.tolerating_losses):
            return self._write(value, function, rules, bytes_max, may_query)

    def _write(self, value: Any, function: Any, rules: int, bytes_max: int, may_query: bool) -> tuple[bytes, Any]:
        has_classes = self._has_classes and rules >= CLASS_RULES
        if self._is_generic and has_classes and _holds_chat_message(value):
            return self._with_classes(value, bytes_max, may_query)
        try:
            for subclasses in self._subclass_listers if has_classes else ():  # A loop is faster than `any`.
                if subclasses():
                    break
            else:
                return self._as_json(value, function, rules, bytes_max)
            with in_mode(Mode.keeping_subclasses):
                plain = self._as_json(value, function, rules, bytes_max)
        except Exception as error:
            if not has_classes or isinstance(error, Oversized | LossyValue):
                raise
            if may_query and not isinstance(error, ValueError | TypeError):  # The transaction may have a conflict.
                raise
            written = self._with_classes(self._converted(value), bytes_max, may_query)
            if not is_instance(value, self._hint, _accepts):
                if self._is_demanded:
                    raise
                _warn_once(
                    function, f"does not fit its annotation, {format_type(self._hint)}, and is passed on as it is"
                )
            return written
        if has_lost_class(value, plain[1]):
            try:
                return self._with_classes(with_classes_of(value, plain[1]), bytes_max, may_query)
            except (ValueError, TypeError, Oversized) as error:
                _warn_once(function, f"comes back with its declared classes instead of their subclasses: {error}")
        return plain

    def write_with_placeholders(self, value: Any, what: str, rules: int) -> tuple[bytes, Any] | None:
        """Like `write`, for a value that it has refused. Return None if the refusal stands."""
        if self._is_demanded or not self._has_classes:
            return None
        mode = Mode.tolerating_losses if rules >= LOSSLESS_RULES else Mode.as_release_0_10
        with suppress(Exception), in_mode(mode):  # The value's own code has raised, so a placeholder will report that.
            value = self._converted(value)
        try:
            content = serialize_with_placeholders(
                self._classes, value, lambda error: wire.unserialisable(what, error).message
            )
        except NotReplaceable:
            return None
        return content, self._classes.deserialize(content)

    def serde_of(self, content: bytes) -> Serde[Any]:
        return self._classes if self._has_classes and content.startswith(CLASSES_MARK) else self._serde

    def decoder(self, what: str) -> wire.Decode[Any]:
        def decode(notification: pb.Notification) -> Any:
            content = notification.value.content
            may_be_marked = content and content[0] == _MARK_START  # This spares a plain result two calls.
            return wire.read_value(self.serde_of(content) if may_be_marked else self._serde, content, what)

        decode.serde = self._serde  # type: ignore[attr-defined]  # see `newer_fields.checking_fields`
        return decode

    @cached_property
    def _has_layouts(self) -> bool:
        return hasattr(self._serde, "reads_models") and may_have_layout(self._hint)  # Only a JSON serde reads notes.

    @cached_property
    def _subclass_listers(self) -> list[Any]:
        """A function for each declared class that returns its subclasses, to which any import may add."""
        return [partial(type.__subclasses__, kind) for kind in self._classes.declared.classes]

    def _as_json(self, value: Any, function: Any, rules: int, bytes_max: int) -> tuple[bytes, Any]:
        serde = self._serde
        if type(value) in SCALARS:
            content = serde.serialize(value)
        elif rules < VALUE_RULES:
            with in_mode(Mode.as_release_0_4):
                content = serde.serialize(value)
        else:
            token = MODE.set(replace(MODE.get(), step_function=function))  # `in_mode` would cost five calls.
            try:
                content = serialize_with_unset(serde, value) if self._reads_models else serde.serialize(value)
            finally:
                MODE.reset(token)
            if self._has_layouts:
                content = with_layout(content, value, serde)
        if len(content) > bytes_max:
            raise Oversized(len(content), bytes_max)
        try:
            return content, serde.deserialize(content)  # Serialisers do not check values against the declared type.
        except Exception as error:
            problem = error if isinstance(error, InvalidValue) else wire.format_error(error)
            raise InvalidValue(f"it does not fit the declared type, {type_name(serde)}: {problem}") from error

    def _with_declared_classes(self, value: Any) -> Any:
        if self._classes.declared.classes:
            with suppress(ValueError, TypeError), in_mode(Mode.as_release_0_4), in_mode(Mode.keeping_subclasses):
                return with_declared_classes(value, self._serde.deserialize(self._serde.serialize(value)))
        return value

    def _converted(self, value: Any) -> Any:
        """Return the value with the conversions that JSON makes in other values of its type."""
        is_collection = issubclass(value.__class__, list | tuple | dict)
        if self.json_problem or (self._serde is UNDECLARED and not is_collection):
            return value
        if (self._serde is UNDECLARED or kept_by(self._hint) is Kept.TYPES) and MODE.get().uses_notes:
            return value  # JSON converts nothing there.
        return with_open_parts_converted(value, self._hint)

    def _with_classes(self, value: Any, bytes_max: int, may_query: bool) -> tuple[bytes, Any]:
        content = self._classes.serialize(value, may_query=may_query, masks=True)
        if len(content) > bytes_max:
            raise Oversized(len(content), bytes_max)
        return content, self._classes.deserialize(content)


_cached_format: Any = lru_cache(maxsize=FORMATS_MAX)(ResultFormat)


def format_of(function: Any, demanded: Any = None) -> ResultFormat:
    """Return the format for a function's results. ``demanded`` is the step's option ``type``."""
    try:
        serde = result_serde(function) if demanded is None else as_serde(demanded)
    except (DefinitionError, InvalidValue, NameError) as error:
        hint = _hint_or_any(function) if demanded is None else demanded
        return ResultFormat(_NoJson(hint, str(error)), is_demanded=demanded is not None)
    if serde is demanded:
        return ResultFormat(serde, is_demanded=True, has_classes=False)
    found: ResultFormat = _cached_format(serde, demanded is not None)
    return found


def _hint_or_any(function: Any) -> Any:
    try:
        return result_hint(function)
    except DefinitionError:  # The annotation's class may be imported only for type checkers.
        return Any


def _holds_chat_message(value: Any) -> bool:
    """Return whether a value, or one of its members, is a message of LangChain, whose runnables all return a ``T``.

    Other objects under a ``T`` become dicts, because journals contain them so. None contains such a message.
    """
    if (messages := sys.modules.get("langchain_core.messages.base")) is None:
        return False
    kind = value.__class__
    members = value.values() if kind is dict else value if kind is list else [value]
    return any(isinstance(each, messages.BaseMessage) for each in members)


def _accepts(value: Any, hint: Any) -> bool:
    """Return whether the serde of a type writes a value, and reads it back."""
    try:
        serde = serde_for(hint)
        serde.deserialize(serde.serialize(value))
    except (ValueError, TypeError, NameError):
        return False
    return True


def _warn_once(function: Any, problem: str) -> None:
    _log_once(f"{result_of(function)} {problem}")


@lru_cache(maxsize=WARNINGS_MAX)
def _log_once(message: str) -> None:
    logger.warning("%s", message)
