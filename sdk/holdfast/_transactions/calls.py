"""Tells the calls of a transaction step apart, and decides whether a stored row is the record of a call.

::

    the function is         its row is found by           and must have
    ----------------------  ----------------------------  --------------------------------------------
    the step itself         the step's reference          the same identity, or else the same data
    called directly         its position in the step      the same data and database rows
    ... with an identity    that identity in the step     database rows of the same tables

A call is never keyed by its arguments unasked: a ``datetime.now()`` among them would make it commit twice.
Calls that this table can't tell apart are compared further by `look_alikes`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Container, Mapping
from typing import Any, NamedTuple

import msgspec

from holdfast._calls.wire import format_error
from holdfast._handler.sameness.digest import digest_of
from holdfast._transactions.arguments import Argument, Digests, describe_argument, text_of
from holdfast._values.annotations import signature_of
from holdfast.errors import DefinitionError, UsageError


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The column ``arguments``. A record that has only `data` is stored as that text, as all were in release 0.5."""

    data: str
    parameters: dict[str, Digests] | None = None  # Only of a direct call without an identity.
    identity: str = ""
    tables: list[str] = []  # Of the rows that a call with an identity gets.
    contents: dict[str, str] = {}  # With `parameters`, the digests of what they leave out; see `look_alikes`.
    telling: list[str] = []  # The parameters by whose contents alone its execution's calls have differed so far.

    @staticmethod
    def parse(text: str) -> Record:
        return msgspec.json.decode(text, type=Record) if text.startswith("{") else Record(text)

    @property
    def text(self) -> str:
        return self.data if self.parameters is None and not self.identity else msgspec.json.encode(self).decode()

    def matches(self, stored: Record) -> bool:
        if self.identity and stored.identity:
            are_tables_related = not (self.tables and stored.tables) or not {*self.tables}.isdisjoint(stored.tables)
            return self.identity == stored.identity and are_tables_related
        if self.parameters is None or stored.parameters is None:
            return self.data == stored.data
        return self.values == stored.values

    def other_contents(self, contents: Mapping[str, str]) -> set[str]:
        """Return the parameters that are known to have another content there."""
        return {name for name, own in self.contents.items() if contents.get(name, own) != own}

    @property
    def values(self) -> tuple[str, ...]:
        return self.data, *(each.value for _, each in sorted((self.parameters or {}).items()))


class Identity(NamedTuple):
    digest: str
    text: str
    sources: Callable[[], tuple[str, ...]]  # Returns the parameters from which it is computed.


class Call(NamedTuple):
    record: Record
    arguments: Mapping[str, Argument]  # Empty unless it is direct.
    identity: Identity | None

    @property
    def has_rows(self) -> bool:
        return any(each.has_rows or each.has_hidden_data for each in self.arguments.values())

    def has_replaced_rows(self, data: Mapping[str, Any]) -> bool:
        """Return whether one of its arguments has since lost a row and gained another, like a list that is reused."""
        for name, before in self.arguments.items():
            if before.has_rows and name in data:
                old, new = {*before.key_texts}, {*describe_argument(data[name]).key_texts}
                if old - new and new - old:
                    return True
        return False


def describe_call(
    data: Mapping[str, Any],
    bound_rows: list[Any],
    identity: Identity | None,
    clock_readings_ms: Container[int],
    *,
    is_direct: bool,
    has_earlier_rules: bool,
) -> Call:
    """A journal with earlier rules may have stored calls with only `Record.data`, among which `EarlierCalls` must find
    this one."""
    digest = digest_of(data, clock_readings_ms)
    values = {**data, "(bound)": bound_rows} if bound_rows else data
    arguments = {name: describe_argument(each, clock_readings_ms) for name, each in values.items() if is_direct}
    call = Call(Record(digest), arguments, identity)
    if identity is not None:
        tables = {table for each in arguments.values() if each.has_rows for table in each.digests.kind.split()}
        return call._replace(record=Record(digest, identity=identity.digest, tables=sorted(tables)))
    if is_direct and (call.has_rows or not has_earlier_rules):
        return call._replace(record=Record(digest, {name: each.digests for name, each in arguments.items()}))
    return call


class IdentityOption:
    """The decorator's ``identity``. Raises DefinitionError when it is created."""

    def __init__(self, function: Any, step: str, signature: inspect.Signature) -> None:
        """``signature`` has the parameters that the step's callers pass."""
        problem = (
            f"the identity of the transaction step {step!r} must be a plain function that takes all or some of its "
            f"parameters ({', '.join(signature.parameters)}), such as identity=lambda account: account.id"
        )
        if not callable(function) or inspect.iscoroutinefunction(function):
            raise DefinitionError(problem)
        self._function, self._step, self._signature = function, step, signature
        self._names: list[str] | None = None  # The parameters that it takes by name, unless it takes the whole call.
        try:
            own = signature_of(function)
        except ValueError:  # It is written in C, like `attrgetter`.
            return
        named = [name for name, each in own.parameters.items() if each.kind is each.POSITIONAL_OR_KEYWORD]
        if len(named) == len(own.parameters) and signature.parameters.keys() >= {*named}:
            self._names = named
        elif all(each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD) for each in signature.parameters.values()):
            try:
                self._call(own.bind, dict.fromkeys(signature.parameters))
            except TypeError:
                raise DefinitionError(problem) from None

    def of(self, data: Mapping[str, Any]) -> Identity:
        """Return the identity of a call with these arguments. Raises UsageError."""
        what = f"the identity of the transaction step {self._step!r}"
        try:
            value = self._call(self._function, data)
        except (AttributeError, LookupError, NameError, TypeError) as error:  # Others may come from the database.
            raise UsageError(f"{what} failed with {format_error(error)}") from error
        described = describe_argument(value)
        if value is None or described.is_opaque:
            raise UsageError(f"{what} must be plain data, such as a saved row's primary key, not {value!r:.100}")
        digest = described.digests.value
        return Identity(digest, text_of(value), lambda: tuple(each for each in data if self._reads(each, data, digest)))

    def _reads(self, name: str, data: Mapping[str, Any], digest: str) -> bool:
        try:
            return describe_argument(self._call(self._function, {**data, name: _Unusable()})).digests.value != digest
        except Exception:  # noqa: BLE001 - it has tried to use the argument
            return True

    def _call(self, function: Callable[..., Any], data: Mapping[str, Any]) -> Any:
        bound = self._signature.bind_partial()
        bound.arguments.update(data)
        bound.apply_defaults()
        if self._names is None:
            return function(*bound.args, **bound.kwargs)
        return function(**{name: bound.arguments[name] for name in self._names})


class _Unusable:
    """Takes the place of an argument, to show whether a function uses it."""

    def __bool__(self) -> bool:
        raise TypeError

    def __eq__(self, other: object) -> bool:
        raise TypeError

    def __hash__(self) -> int:
        raise TypeError
