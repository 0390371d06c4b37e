"""Judges the result that an operator wants to give to a step, while a journal that ends with it is replayed.

The replay's outcome is not enough, because a handler may catch the error that a wrong value causes, and then refund a
payment. So the value is also read apart from the handler, and what the handler does next is watched.
"""

from __future__ import annotations

import sys
from typing import Any, cast

from google.protobuf.message import Message

from holdfast._handler.journal.waiter import Waiter
from holdfast._handler.replay.replay import Line
from holdfast._handler.runners.runner import DurableFuture
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType

_BYTES = "the step returns bytes, so the handler gets the JSON text as it is written, with its quotes"


class GivenResult:
    """What one replay shows about the result of the step with the completion id ``step``."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.was_read = False
        self.misfit = ""
        """Why the value can't be read as the step's type; empty if it can."""
        self.doubt = ""
        """Why a value of the right type may still be a mistake."""
        self.next_command = ""
        self.encoded = b""
        """What the app's codec makes of the value; empty without a codec."""
        self._known_errors: list[BaseException] = []  # Those that the handler was handling in recorded commands.
        self._was_failing = False  # Whether it was handling an error when it issued the step.
        self._is_undoing = False  # Whether the last recorded command is a saga's undo.

    def read(self, waiter: Waiter, result: pb.Notification) -> None:
        """Decode the value as the step's future will. Call this when the handler has issued the step."""
        self.was_read, self._was_failing = True, sys.exception() is not None
        try:
            value = cast("DurableFuture[Any]", waiter).decode(result)
        except Exception as error:  # noqa: BLE001 - it is reported, and serdes and validators may raise anything
            self.misfit = f"it does not fit the step's result type: {error.__cause__ or error}"
        else:
            if isinstance(value, bytes):
                self.doubt = _BYTES

    def note_recorded(self, *, is_undo: bool) -> None:
        """Take note of a recorded command, while the handler issues it."""
        self._is_undoing = is_undo
        if (error := sys.exception()) is not None and not self._is_known(error):
            self._known_errors.append(error)

    def note_new(self, code: int, message: Message | bytes, line: Line, *, is_undo: bool) -> None:
        """Take note of a command beyond the journal's end, while the handler issues it."""
        command, fails = f"{line.command}, in {line.where}", False
        if code == MessageType.OUTPUT:
            body = message if isinstance(message, bytes) else message.SerializeToString()
            fails = pb.OutputCommandMessage.FromString(body).HasField("failure")
            command = "the handler fails" if fails else "the handler returns"
        self.next_command = self.next_command or command
        if self.doubt or self._is_undoing:  # A saga that undoes its work fails with any value.
            return
        if code == MessageType.OUTPUT:
            if fails and not self._was_failing:
                self.doubt = "the invocation then fails"
        elif is_undo:
            self.doubt = f"a saga then undoes its work, beginning with {command}"
        elif (error := sys.exception()) is not None and not self._is_known(error):
            self.doubt = f"the handler then catches {type(error).__name__}, and goes on with {command}"

    def _is_known(self, error: BaseException) -> bool:
        return any(each is error for each in self._known_errors)
