"""Reads the signals, answers, events and promises that a handler waits for, and decides about those it can't read.

A value of the wrong type is its sender's mistake, so it is *set aside*: a command records that, the node lists the
message, and the wait goes on. A replay takes the decision from the journal. Otherwise a release that changes the type
would read a message that the run has passed over. One that it can't read, and that the run has used, is a mismatch.

A value from another release of the reader's own class is no mistake, and neither is a new member of its union. If it
does not fit, or would be misread, the run waits for code that fits, as it does for an input.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, get_args

from holdfast._calls.declaration import classes_read_by, declaration_of_message, declaration_of_plain_type
from holdfast._calls.expected_types import expected_of
from holdfast._calls.other_classes import hidden_twin, misread_class, renamed_field, twins_read_by, unread_class
from holdfast._calls.wire import utf8_safe
from holdfast._handler.attempt.fit import OTHER_CODE, loss_of
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.newer_fields import ForeignValue, ValueMustWait
from holdfast._handler.attempt.received import stable
from holdfast._handler.journal.earlier_values import read_under
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import FIT_RULES, SET_ASIDE_RULES
from holdfast._handler.journal.waiter import ExpectedType
from holdfast._sdk_logger import SdkLogger
from holdfast._values.notes import for_reader
from holdfast._values.spelled_bytes import misread_bytes
from holdfast._values.strict_readers import forbids_members, without_lacked_defaults
from holdfast._values.unions import with_text_marked
from holdfast.errors import AttemptStopped, InvalidValue, TerminalError
from holdfast.serde import Serde, as_serde, type_name
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.mistyped_messages import PROBLEM_CHARACTERS_MAX
from holdfast_proto.journal.framing import CODEC_MARK, MessageType
from holdfast_proto.values.declarations import (
    Declaration,
    classes_of_message,
    is_from_other_release,
    is_other_release,
    lacked_fields,
    parse_declaration,
    releases_of,
)
from holdfast_proto.values.readings import PROMISE

logger = SdkLogger()
AWAKEABLE = "awakeable"
"""The source of the readings of all awakeables."""


class MessageReader:
    """The `Reader` of one future. `decode` is that future's decoder, and gives it what `accepts` has read."""

    __slots__ = (
        "_created_after",
        "_error",
        "_invocation",
        "_journal",
        "_name",
        "_serde",
        "_source",
        "_value",
        "_what",
    )

    def __init__(
        self, invocation: Invocation, journal: Journal, serde: Serde[Any], *, source: str, what: str, name: str = ""
    ) -> None:
        """``source`` is as in `stable`. ``what`` describes the message, and ``name`` is an event's or a promise's."""
        self._invocation = invocation
        self._journal = journal
        self._serde = serde
        self._source = source
        self._what = what
        self._name = name
        self._created_after = journal.position
        self._value: Any = None
        self._error: Exception | None = None

    @property
    def expected(self) -> ExpectedType | None:
        found = expected_of(self._serde) if self._journal.rules >= SET_ASIDE_RULES else None
        return None if found is None else ExpectedType(*found)

    def accepts(self, sent: pb.Notification, position: int, wait_again: Callable[[], None] | None = None) -> bool:
        """``wait_again`` issues the commands that must follow if the message is set aside."""
        if sent.HasField("failure"):
            return True
        misfit = self._read(sent)
        if self._must_wait(sent, position, misfit):
            return False
        if self._journal.rules < SET_ASIDE_RULES:
            if misfit is not None:
                self._error = self._as_error(misfit, sent, position)
            return True
        if misfit is None and not self._journal.commands_left:
            return True
        command = self._command_for(sent, position)
        # If the attempt must stop, the journal keeps the reason. The caller may be delivering, and can't raise it.
        with suppress(AttemptStopped), _issuing(self._journal):
            if misfit is None and not _is_next(command, self._journal):
                return True
            self._set_aside(command, misfit)
            if wait_again is not None:
                wait_again()
        return False

    def waits_for_other_code(self, sent: pb.Notification) -> bool:
        """Apply only the rule for other releases, for a reader that sets nothing aside."""
        is_suspect = self._foreign_classes(sent.value) or self._plain_types(sent.value)
        return bool(is_suspect) and self._must_wait(sent, 0, self._read(sent))

    def decode(self, _: pb.Notification) -> Any:
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # Its traceback holds this frame.
        value, self._value = self._value, None
        return value

    def _read(self, sent: pb.Notification) -> Exception | None:
        """Return the error if the value does not fit. Keep the value, or any other error, for `decode`."""
        place = "" if self._source.startswith(PROMISE) else sent.signal_id or None  # A promise has only one value.
        self._value = self._error = None
        try:
            content = read_under(self._journal.rules, partial(for_reader, self._serde), sent.value.content)
            content = with_text_marked(self._serde, content)
            if sent.value.declaration and forbids_members(self._serde):
                content = self._without_new_defaults(sent.value, content)
            serde = stable(self._journal, self._source, place, self._serde_for(sent.value, content))
            self._value = read_under(self._journal.rules, serde.deserialize, content)
        except (ValueError, TypeError, TerminalError) as error:
            return error
        except Exception as error:  # noqa: BLE001 - a user's serde may raise anything; the awaiter gets it
            self._error = error
            return None
        classes = self._foreign_classes(sent.value) if self._journal.rules >= SET_ASIDE_RULES else []
        if classes and (name := unread_class(classes, sent.value.content, self._value)):
            self._value = None
            return InvalidValue(f"it is of the class {name[:80]}, which shares no field with that type")
        return None

    def _serde_for(self, sent: pb.Value, content: bytes) -> Serde[Any]:
        """Return the serde of the member that the message names, if the reader's union can't tell it from another.

        Raises InvalidValue if that member is only a part of the value."""
        serde: Any = self._serde
        is_typed = sent.declaration and self._journal.rules >= FIT_RULES and hasattr(serde, "reads_models")
        if not (is_typed and twins_read_by(serde)):
            return self._serde
        value = serde.deserialize(content)
        if (twins := hidden_twin(classes_of_message(sent.declaration), serde, value)) is None:
            return self._serde
        first, named = twins
        if type(value) is first and named in get_args(serde.type_hint):
            return as_serde(named)
        raise InvalidValue(f"its {named.__name__} would be read as {first.__name__}; give them a discriminator field")

    def _plain_types(self, sent: pb.Value) -> tuple[Declaration, Declaration] | None:
        """Return the declarations of the sender's type and the reader's, if they differ and have no classes."""
        own = declaration_of_plain_type(self._serde) if sent.declaration else ""
        if not own or own == sent.declaration or (sender := classes_of_message(sent.declaration)[0]).shape:
            return None
        return sender, parse_declaration(own)

    def _without_new_defaults(self, sent: pb.Value, content: bytes) -> bytes:
        """Remove the fields that only another release of the reader's classes has, and that are at their defaults."""
        read = classes_read_by(self._serde)
        others = [each for each in self._foreign_classes(sent) if is_other_release(each, releases_of(read))]
        if not others or self._journal.rules < FIT_RULES:
            return content
        return without_lacked_defaults(content, lacked_fields(others, read), self._serde.deserialize)

    def _foreign_classes(self, sent: pb.Value) -> list[Declaration]:
        """Return the classes of a message, or nothing if the reader has them all as they are, which is usual."""
        classes = classes_of_message(sent.declaration)
        own = classes_read_by(self._serde) if classes else []
        return classes if own and any(each.shape and each not in own for each in classes) else []

    def _must_wait(self, sent: pb.Notification, position: int, misfit: Exception | None) -> bool:
        """End the attempt if the value is no mistake of its sender, and this code can't take it."""
        journal = self._journal
        if (problem := self._need_of_other_code(sent.value, misfit)) is None:
            return False
        if journal.commands_left and (journal.rules < FIT_RULES or self._was_set_aside(sent, position)):
            return False  # An earlier attempt has decided.
        if journal.failure is None:
            journal.stop_with(ValueMustWait(ForeignValue(f"{self._what}: {problem}. {OTHER_CODE}", misfit or "")))
        return True

    def _need_of_other_code(self, sent: pb.Value, misfit: Exception | None) -> str | None:
        if misfit is not None and sent.content.startswith(CODEC_MARK):
            return "it was encoded with a codec, but this app has none"
        if misfit is None and self._error is None and (types := self._plain_types(sent)):
            return loss_of(*types, (), sent.content, self._value, [self._serde])
        if self._error is not None or not (classes := self._foreign_classes(sent)):
            return None
        read = classes_read_by(self._serde)
        releases, retired = releases_of(read), self._invocation.retired_fields
        if misfit is not None:
            is_other = is_from_other_release(classes, releases)
            return f"it does not fit {type_name(self._serde)}: {misfit}" if is_other else None
        others = [each for each in classes if each.shape not in releases]
        for sender in (each for each in classes if is_other_release(each, releases)):
            own = next(each for each in read if each.shape == sender.shape)
            if _has_other_arguments(sender, own):  # They may be narrower, like any class of another name.
                others.append(sender := sender._replace(is_for_any_reader=True))
            if loss := loss_of(sender, own, retired, sent.content, self._value, [self._serde]):
                return loss
        if problem := misread_class(classes, getattr(self._serde, "type_hint", Any), sent.content, self._value):
            return problem
        if not others:
            return None
        is_event = bool(self._name) and not self._source.startswith(PROMISE)  # It is written for any reader.
        spelled = {field for each in read for field in each.spelled}
        problems = (misread_bytes(each, spelled, sent.content, self._value) for each in others)
        if (problem := next(filter(None, problems), None)) or is_event:
            return problem
        return renamed_field(others, sent.content, self._value)

    def _was_set_aside(self, sent: pb.Notification, position: int) -> bool:
        with suppress(AttemptStopped), _issuing(self._journal):  # As in `accepts`.
            return _is_next(self._command_for(sent, position), self._journal)
        return False

    def _command_for(self, sent: pb.Notification, position: int) -> pb.SetAsideCommandMessage:
        command = pb.SetAsideCommandMessage(name=self._name or sent.signal_name, position=position)
        if self._source.startswith(PROMISE):
            command.promise_read = sent.completion_id
        elif sent.HasField("completion_id"):
            command.wait = sent.completion_id
        elif sent.HasField("signal_id"):
            command.signal_id = sent.signal_id
        return command

    def _set_aside(self, command: pb.SetAsideCommandMessage, misfit: Exception | None) -> None:
        problem = f"it does not fit the type that the handler asks for, {type_name(self._serde)}"
        detail = f": {misfit}" if self._invocation.payloads is None else ""  # It may quote what a codec hides.
        command.problem = utf8_safe((problem + detail)[:PROBLEM_CHARACTERS_MAX])
        if self._journal.command(MessageType.SET_ASIDE, command, b"") is None:
            extra = {"holdfast": (self._invocation, True)}
            logger.warning("%s was set aside, and the wait goes on: %s", self._what, problem, extra=extra)

    def _as_error(self, misfit: Exception, sent: pb.Notification, position: int) -> Exception:
        """Return what the await raises under earlier rules. If that ends the handler, the node advises on a repair."""
        error = misfit
        if not isinstance(misfit, TerminalError):
            problem = f"{self._what} does not fit the type that the handler asks for, {type_name(self._serde)}"
            error = TerminalError(f"{problem}: {misfit}", code=400)
            error.__cause__ = misfit
        if sent.HasField("completion_id"):
            message = pb.MistypedMessage(completion_id=sent.completion_id)
        elif sent.HasField("signal_id"):
            message = pb.MistypedMessage(signal_id=sent.signal_id, created_after=self._created_after)
        else:
            message = pb.MistypedMessage(signal_name=sent.signal_name, position=position)
        self._invocation.error_origins.note_mistyped(error, message)
        return error


def declared(content: bytes, value: Any, serde: Serde[Any] | None = None) -> pb.Value:
    """Return the encoded ``value`` of a message, with the declaration of its class."""
    return pb.Value(content=content, declaration=declaration_of_message(value, serde))


def _has_other_arguments(sender: Declaration, own: Declaration) -> bool:
    """Return whether a message's class is a generic, such as ``Page[Row]``, to which its reader gives others."""
    titles = {each.type for each in sender.fields} - {each.type for each in own.fields}
    return any(each.startswith(f"{sender.class_name}[") for each in titles)


def _is_next(command: pb.SetAsideCommandMessage, journal: Journal) -> bool:
    """Return whether the next recorded command sets the same message aside."""
    code, body = journal.peek() or (None, b"")
    if code != MessageType.SET_ASIDE:
        return False
    recorded = pb.SetAsideCommandMessage.FromString(body)
    fields = ("wait", "signal_id", "promise_read", "name", "position")
    return all(getattr(recorded, each) == getattr(command, each) for each in fields)


@contextmanager
def _issuing(journal: Journal) -> Generator[None]:
    """Own the journal also while a ``def`` handler is blocked, which is when its messages are delivered."""
    if journal.owner:
        yield
        return
    journal.enter()
    try:
        yield
    finally:
        journal.leave()
