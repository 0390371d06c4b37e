"""Records the exceptions that a step declares, and rebuilds them for the handler.

The step fails with an ordinary failure, which has one more metadata entry: a `_Record` as JSON. The handler never gets
the original object, only what is rebuilt from that entry, so the first run and every replay see the same exception.

A recorded name only selects among the classes that the running code declares. Nothing is imported, and no constructor
is called. An undeclared subclass arrives as its nearest declared base. A step without ``raises`` implicitly declares
the subclasses of FinalError that the process has loaded: a handler can name no others in an ``except`` clause.

The rebuilt exception is also a FinalError, so sagas, exception groups and the end of a handler need no special case.
If its class is no longer declared, the handler gets the plain TerminalError. Should the handler then take another path
than the recorded one, replay reports a journal mismatch.
"""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from inspect import iscoroutinefunction
from types import MemberDescriptorType, new_class
from typing import Any, TypeGuard, cast

import msgspec

from holdfast._calls import wire
from holdfast._handler.diagnostics.location import caller
from holdfast._sdk_logger import SdkLogger
from holdfast.context import StepOptions
from holdfast.errors import (
    Cancelled,
    FinalError,
    InvalidValue,
    OutcomeUnknown,
    RebuiltException,
    TerminalError,
    UnknownFailure,
    UsageError,
    text_of,
)
from holdfast.exception_type import ExceptionType
from holdfast_proto import protocol_pb2 as pb

logger = SdkLogger()

ATTRIBUTES_BYTES_MAX = 64 * 1024
"""Most bytes of one exception's attributes and arguments. Every replay reads them again."""
TEXT_CHARACTERS_MAX = 16_384
"""Longest recorded ``str()`` of an exception."""
CLASSES_MAX = 1_000
"""Most cached classes of rebuilt exceptions."""
NAMESAKES_MAX = 256
"""Most classes with one name from which a rebuilt exception inherits."""
_TERMINAL_ATTRIBUTES = ("message", "code", "metadata")
_HEAP_TYPE = 1 << 9
"""The flag of classes that are not built into the interpreter."""
_Types = dict[type[Exception], ExceptionType]


class _Record(msgspec.Struct):
    """The stored form of an exception. Journals contain it, so its field names must not change."""

    classes: list[tuple[str, str]]  # module and name of each declared class that it is an instance of, nearest first
    text: str  # its str()
    plain: dict[str, Any] = {}  # attributes that are plain JSON, including `args`
    typed: dict[str, str] = {}  # attributes with a declared type, serialised and in base64
    omitted: dict[str, str] = {}  # for each other attribute, why it is not recorded
    is_implicit: bool = False  # the step had no `raises`


class DeclaredExceptions:
    """The options ``raises`` and ``retry_if`` of one step."""

    __slots__ = ("_retry_if", "_types")

    def __init__(self, types: _Types, retry_if: Callable[[Any], object] | None) -> None:
        self._types = types
        self._retry_if = retry_if

    def __contains__(self, error: BaseException) -> bool:
        return any(kind in self._types for kind in type(error).__mro__)

    def is_specific_to(self, error: BaseException) -> bool:
        """Return whether the error is declared by a narrower class than `Exception`."""
        return any(kind in self._types and kind is not Exception for kind in type(error).__mro__)

    def unpack(self, error: BaseException) -> BaseException:
        """Return the only exception in a group if it is declared, and otherwise ``error``. A task group wraps even a
        single exception, and clients that are built on anyio use task groups."""
        member: Any = error
        while isinstance(member, BaseExceptionGroup):
            members = cast("BaseExceptionGroup[BaseException]", member).exceptions
            if len(members) != 1:
                return error
            member = members[0]
        return member if member in self else error

    def should_retry(self, error: BaseException, default: bool) -> bool:
        """Return whether a declared exception is retried. Raises UsageError if ``retry_if`` fails."""
        if self._retry_if is None:
            return default
        try:
            return bool(self._retry_if(error))
        except Exception as problem:
            raise UsageError(
                f"retry_if raised {wire.format_error(problem)} for {wire.format_error(error)}"
            ) from problem

    def record(self, error: BaseException, is_implicit: bool = False) -> pb.FailureMetadata:
        """Return the metadata entry for a declared exception."""
        declared = [self._types[kind] for kind in type(error).__mro__ if kind in self._types]
        classes = [(each.kind.__module__, each.kind.__qualname__) for each in declared]
        record = _Record(classes, text_of(error)[:TEXT_CHARACTERS_MAX], is_implicit=is_implicit)
        serdes = {name: serde for each in reversed(declared) for name, serde in each.attributes.items()}
        values = dict(_attributes(error))
        sized: list[tuple[int, str, Any]] = []
        for name in values | serdes:
            try:
                if name in serdes:
                    content = serdes[name].serialize(getattr(error, name))
                    serdes[name].deserialize(content)
                    value = b64encode(content).decode()
                else:
                    value = values[name]
                text = json.dumps(value)
                if json.loads(text) != value:  # such as a tuple, or a dict with integer keys
                    raise TypeError(name)
                sized.append((len(text) + len(name), name, value))
            except Exception as problem:  # noqa: BLE001 - the reason is recorded, and must not hide the step's error
                record.omitted[name] = (
                    f"it does not fit its declared type ({type(problem).__name__})"
                    if name in serdes
                    else f"it is not plain JSON; declare its type with ExceptionType({classes[0][1]}, {name}=...)"
                )
        total = 0
        for size, name, value in sorted(sized):  # Smallest first, so that a large body does not displace a status.
            total += size
            if total > ATTRIBUTES_BYTES_MAX:
                record.omitted[name] = f"it has {size:,} bytes, and the limit for all is {ATTRIBUTES_BYTES_MAX:,}"
            else:
                (record.typed if name in serdes else record.plain)[name] = value
        return pb.FailureMetadata(key=wire.EXCEPTION_KEY, value=json.dumps(msgspec.structs.asdict(record)))

    def rebuild(self, failure: pb.Failure) -> Exception:
        """Return the exception for a step's recorded failure. Raises InvalidValue if the code can't read it."""
        terminal = wire.from_failure(failure)
        if (record := _record_in(failure)) is None:
            return terminal
        declared = [found for module, name in record.classes if (found := self._find(module, name)) is not None]
        if not declared:
            return terminal
        serdes = {name: serde for each in reversed(declared) for name, serde in each.attributes.items()}
        values, omitted = record.plain, record.omitted
        for name, content in record.typed.items():
            if name in serdes:
                what = f"the attribute {name} of {declared[0].kind.__name__}"
                values[name] = wire.read_value(serdes[name], b64decode(content), what)
            else:
                omitted[name] = "its type is no longer declared"
        return _build(declared[0].kind, terminal, text=record.text, values=values, omitted=omitted)

    def _find(self, module: str, name: str) -> ExceptionType | None:
        """Return the declared class with this name. The module only breaks ties, so that a class may move."""
        named = [each for kind, each in self._types.items() if kind.__qualname__ == name]
        if len(named) > 1:
            named = [each for each in named if each.kind.__module__ == module]
        return named[0] if named else None


def exception_metadata(
    declared: DeclaredExceptions | None, raised: BaseException, failure: TerminalError
) -> list[pb.FailureMetadata]:
    """Return the entry that lets the handler rebuild what a step has raised, or none if ``failure`` says it all."""
    if declared is not None and raised in declared:
        return [declared.record(raised)]
    kinds = [kind for kind in type(failure).__mro__ if _is_own_terminal_class(kind) and _can_rebuild(kind)]
    if not kinds:
        return []
    if declared is not None:
        if kinds[0] is not OutcomeUnknown:  # Its metadata is enough to rebuild it.
            _warn_of_undeclared(kinds[0].__qualname__, isinstance(failure, OutcomeUnknown))
        return []
    return [DeclaredExceptions({kind: ExceptionType(kind) for kind in kinds}, None).record(failure, is_implicit=True)]


@lru_cache(maxsize=CLASSES_MAX)
def _warn_of_undeclared(name: str, is_unknown: bool) -> None:
    logger.warning(
        "a step with `raises` raised %s, which is not listed there, so its handler gets a plain %s",
        name,
        "OutcomeUnknown" if is_unknown else "TerminalError",
    )


def rebuild_terminal_error(failure: pb.Failure) -> Exception:
    """Return the exception for the recorded failure of a step without ``raises``. Raises InvalidValue."""
    terminal, record = wire.from_failure(failure), _record_in(failure)
    if record is None or not record.is_implicit:
        return terminal
    loaded = [*_loaded_subclasses(TerminalError), OutcomeUnknown, *_loaded_subclasses(OutcomeUnknown)]
    for module, name in record.classes:
        named = [kind for kind in loaded if kind.__qualname__ == name]
        if len(named) > 1:  # The module only breaks ties, so that a class may move.
            named = [kind for kind in named if kind.__module__ == module] or named
        if named and (kind := _common_subclass(named[-NAMESAKES_MAX:])) is not None:
            return _build(kind, terminal, text=record.text, values=record.plain, omitted=record.omitted)
    return terminal


def _record_in(failure: pb.Failure) -> _Record | None:
    stored = next((item.value for item in failure.metadata if item.key == wire.EXCEPTION_KEY), None)
    try:
        return None if stored is None else msgspec.convert(json.loads(stored), _Record)
    except (ValueError, msgspec.ValidationError) as error:
        raise InvalidValue("a step's recorded exception can't be read: is the app's codec missing?") from error


def _is_own_terminal_class(kind: type) -> TypeGuard[type[FinalError]]:
    """A step that raises Cancelled has not been cancelled, so its handler must not catch that class."""
    is_subclass = issubclass(kind, FinalError) and kind not in (FinalError, TerminalError)
    return is_subclass and not issubclass(kind, Cancelled | RebuiltException | UnknownFailure)


def _loaded_subclasses(base: type[FinalError]) -> Iterator[type[FinalError]]:
    for kind in base.__subclasses__():
        if _is_own_terminal_class(kind):
            yield kind
            yield from _loaded_subclasses(kind)


def _common_subclass(namesakes: list[type[FinalError]]) -> type[Exception] | None:
    """Return a class that each of these catches. A class statement within a handler makes one for each attempt."""
    newest, *others = dict.fromkeys(reversed(namesakes))
    if others:
        names = {"__module__": newest.__module__, "__qualname__": newest.__qualname__}
        with suppress(TypeError):  # Their bases contradict each other.
            return new_class(
                newest.__name__, (RebuiltException, newest, *others), exec_body=lambda body: body.update(names)
            )
    return newest if _can_rebuild(newest) else None


def declared_exceptions(options: StepOptions) -> DeclaredExceptions | None:
    """Validate the options ``raises`` and ``retry_if``. Return None if nothing is declared. Raises UsageError."""
    given: Any = options.get("raises")
    retry_if: Any = options.get("retry_if")
    if given is None:
        given = ()
    entries = cast("list[Any]", given) if isinstance(given, list | tuple) else [given]
    types = _cached_types(*entries) if set(map(type, entries)) <= {type} else _checked_types(*entries)
    if retry_if is not None:
        if not types:
            raise UsageError(f"retry_if applies to the exceptions in `raises`, but none is declared, in {caller()}")
        if not callable(retry_if) or isinstance(retry_if, type) or iscoroutinefunction(retry_if):
            raise UsageError(f"retry_if must be a plain function that returns a bool, got {retry_if!r}, in {caller()}")
    return DeclaredExceptions(types, retry_if) if types else None


def _checked_types(*entries: Any) -> _Types:
    """Validate the entries of ``raises``, and index them by class. Raises UsageError."""
    types = [each if isinstance(each, ExceptionType) else ExceptionType(each) for each in entries]
    for each in types:
        _check_class(each.kind)
    if len({(each.kind.__module__, each.kind.__qualname__) for each in types}) < len(types):
        raise UsageError(f"raises has two entries with the same module and class name, in {caller()}")
    return {each.kind: each for each in types}


_cached_types = lru_cache(maxsize=CLASSES_MAX)(_checked_types)
"""`_checked_types` for plain classes. An adapter declares dozens of them for each step."""


def _check_class(kind: Any) -> None:
    """Raise UsageError unless exceptions of this class can be rebuilt."""
    shown = repr(kind)
    if not (isinstance(kind, type) and issubclass(kind, Exception)):
        raise UsageError(f"raises takes subclasses of Exception, got {shown}, in {caller()}")
    if issubclass(kind, Cancelled | StopIteration | StopAsyncIteration):
        raise UsageError(f"raises can't take {shown}, which has a meaning of its own in a handler, in {caller()}")
    try:
        _allocate(kind)
    except TypeError as error:
        base = next(each for each in kind.__mro__[1:] if issubclass(each, Exception) and _can_rebuild(each))
        raise UsageError(
            f"raises can't take {shown}, which can't be rebuilt ({error}), in {caller()}: catch it in the step, and "
            f"raise an exception of your own, or declare its base class {base.__qualname__}"
        ) from error


def _can_rebuild(kind: type[Exception]) -> bool:
    try:
        _allocate(kind)
    except TypeError:
        return False
    return True


@lru_cache(maxsize=CLASSES_MAX)
def _rebuilt_class(kind: type[Exception]) -> type[Any]:
    """Return a class with the name of ``kind`` that inherits from it and is a FinalError. Raises TypeError."""
    if issubclass(kind, RebuiltException):
        return kind
    bases: tuple[type, ...] = (kind, TerminalError)
    if issubclass(TerminalError, kind):
        bases = (TerminalError,)
    elif issubclass(kind, FinalError):
        bases = (kind,)
    names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
    return new_class(kind.__name__, (RebuiltException, *bases), exec_body=lambda body: body.update(names))


def _allocate(kind: Any) -> Any:
    """Return an empty rebuilt exception, without calling its class's constructors. Raises TypeError."""
    rebuilt = _rebuilt_class(kind)
    builtin: Any = rebuilt
    while builtin.__flags__ & _HEAP_TYPE:
        builtin = builtin.__base__
    return builtin.__new__(rebuilt)


def _build(
    kind: type[Exception], terminal: TerminalError, text: str, values: dict[str, Any], omitted: dict[str, str]
) -> Exception:
    """Create the exception. Its own attributes take precedence over those of TerminalError with the same names."""
    error = _allocate(kind)
    is_terminal = issubclass(kind, FinalError)
    state: dict[str, Any] = error.__dict__
    state.update(_recorded_text=text, _omitted=omitted, _recorded_failure=None if is_terminal else terminal)
    state.update({name: getattr(terminal, name) for name in _TERMINAL_ATTRIBUTES if not hasattr(kind, name)})
    if is_terminal:
        values |= {name: getattr(terminal, name) for name in _TERMINAL_ATTRIBUTES}
    for name, value in {"args": [text], **values}.items():
        with suppress(AttributeError):  # A read-only property computes its value from the other attributes.
            object.__setattr__(error, name, value)  # The class may be frozen.
    return cast("Exception", error)


def _attributes(error: BaseException) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of an exception's arguments, slots (such as ``errno``) and other attributes."""
    yield "args", list(error.args)
    slots = (
        name for kind in type(error).__mro__ for name, each in vars(kind).items() if type(each) is MemberDescriptorType
    )
    # A FinalError's own attributes are in the failure already.
    skipped = _TERMINAL_ATTRIBUTES if isinstance(error, FinalError) else ()
    for name in (*slots, *vars(error)):
        if not name.startswith("__") and name not in skipped and name not in RebuiltException.__annotations__:
            with suppress(AttributeError):  # an empty slot
                yield name, getattr(error, name)
