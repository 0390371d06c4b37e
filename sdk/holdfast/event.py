"""Events: facts that are published once, without naming who needs them.

::

    paid = Event("order.paid", Payment)

    await client.publish(paid["o-17"], Payment(cents=1200))     # or ctx.publish

    @emails.handler(on=paid)                                    # called once for each event
    async def receipt(ctx: Context, payment: Payment) -> None: ...

    payment = await ctx.wait_for(paid["o-17"], timeout="3d")    # in any handler
    await ctx.cancel_on(withdrawn["o-17"])

The key says what the event is about. Nodes match events by name and key alone, and never by their value.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar, overload

from holdfast._calls.declaration import declaration_of_event
from holdfast._values.type_form import TypeForm
from holdfast._values.unset_fields import serialize_noting_unset
from holdfast.errors import DefinitionError, InvalidValue, TerminalError
from holdfast.retry_policy import Duration, to_ms
from holdfast.serde import Serde, as_serde, type_name
from holdfast_proto.features import events
from holdfast_proto.journal.framing import SIZE_ADVICE

T = TypeVar("T")


class InvalidEventKey(TerminalError, ValueError):
    """No event could match this key. Keys come from data, so a retry would not help."""


class Event(Generic[T]):
    """A kind of event: its name, and the type of its value. Index it with a key to publish or await one: ``paid[id]``.

    Apps share an event by its name, so each may declare it with a type of its own.
    """

    __slots__ = ("_declaration", "name", "retention_ms", "serde")

    @overload
    def __init__(self: Event[None], name: str, *, retention: Duration = ...) -> None: ...
    @overload
    def __init__(self, name: str, type: TypeForm[T] | Serde[T], *, retention: Duration = ...) -> None: ...
    def __init__(self, name: str, type: Any = None, *, retention: Duration = events.RETENTION_MS / 1000) -> None:
        """``retention`` is how long an event that this program publishes is kept for waits that begin later: by
        default 30 days. Its idempotency key lasts as long, but at least a day and at most 30. Raises
        DefinitionError."""
        if not isinstance(name, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise DefinitionError(f"the name of an event must be a str, as in Event('order.paid', Payment): {name!r}")
        try:
            events.check_name(name)
            self.name = name
            self._declaration: str | None = None
            self.serde: Serde[T] = as_serde(type)
            self.retention_ms = to_ms(retention, "retention")
            events.check_retention(name, self.retention_ms)
        except (TypeError, ValueError) as error:
            raise DefinitionError(f"event {name[:80]}: {error}") from None

    @property
    def declaration(self) -> str:
        """The description of its type that the calls of its subscribers carry."""
        if self._declaration is None:  # Its type may refer to classes that are defined after the event.
            self._declaration = declaration_of_event(self.serde)
        return self._declaration

    def __repr__(self) -> str:
        return f"<event {self.name}>"

    def __getitem__(self, key: str) -> KeyedEvent[T]:
        """Raises TypeError, or a TerminalError that is also a ValueError."""
        if not isinstance(key, str):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TypeError(f"the key of the event {self.name} must be a str, not {type(key).__name__}")
        try:
            events.check_key(self.name, key)
        except events.BadEvent as error:
            raise InvalidEventKey(str(error), code=400) from None
        return KeyedEvent(self, str.__str__(key))


@dataclass(frozen=True, slots=True)
class KeyedEvent(Generic[T]):
    """An `Event` with the key of what it is about."""

    event: Event[T]
    key: str

    def __str__(self) -> str:
        return f"{self.event.name}[{self.key!r}]"

    def encode(self, value: T) -> bytes:
        """Return the value as bytes. Raises InvalidValue if its receivers could not read it."""
        serde = self.event.serde
        try:
            content = bytes(serialize_noting_unset(serde, value))
            serde.deserialize(content)
        except (ValueError, TypeError) as error:
            raise InvalidValue(f"the value of the event {self} is not {type_name(serde)}: {error}") from error
        try:
            events.check_size(self.event.name, len(content))
        except events.BadEvent as error:
            raise InvalidValue(f"{error}; {SIZE_ADVICE}") from error
        return content


@dataclass(frozen=True, slots=True)
class Published:
    """Who has received an event."""

    handlers: Mapping[str, str]
    """The id of each subscriber's invocation, by ``service/handler``, except for a workflow whose key had a run."""
    waiters: int
    """The number of invocations that were waiting for the event, or had asked to be cancelled by it.

    If there are too many to be served at once, it is an estimate that counts the open waits.
    """
    previously_accepted: bool = False
    """Whether the idempotency key was used before. Nothing was published, and the rest describes the first time."""
    failed: Mapping[str, str] = field(default_factory=dict[str, str])
    """For each subscriber whose invocation has failed without running, the reason: the event lacks a value that the
    template of one of its options needs, or has the wrong type for a handler whose calls supersede each other."""

    @property
    def received(self) -> bool:
        """Whether anybody has received the event so far. It is kept for later waits anyway."""
        return len(self.handlers) > len(self.failed) or self.waiters > 0


def require_key(given: object) -> KeyedEvent[Any]:
    """Raise TypeError unless ``given`` is an event with its key."""
    if isinstance(given, KeyedEvent):
        return given  # pyright: ignore[reportUnknownVariableType]
    if isinstance(given, Event):
        raise TypeError(f"the event {given.name} needs the key of what it is about, as in event['order-17']")
    raise TypeError(f"expected an Event with its key, as in Event('order.paid', Payment)['order-17'], got {given!r}")
