"""The seals of an attempt's keyed sends; see `_calls.repeated_keys`.

A send has no result that could fail for other input. So an attach to it carries its seal, and fails in its place.
"""

from __future__ import annotations

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.events import seal_among

_Work = tuple[str, str, str, str]
"""A service, a handler, the key of its object, and an idempotency key."""


class SentSeals:
    """Sees the encoded calls and sends of a journal, both recorded and new."""

    __slots__ = ("_seals", "_work")

    def __init__(self) -> None:
        self._seals: dict[_Work, str] = {}
        self._work: dict[int | str, _Work] = {}  # By the callee's id, or the completion id that will bring it.

    def note_command(self, command: object) -> None:
        """The latest use of a key counts. A call is told itself, and may then attach to the first input's work."""
        if not isinstance(command, pb.OneWayCallCommandMessage | pb.CallCommandMessage) or not command.idempotency_key:
            return
        work = command.service_name, command.handler_name, command.key, command.idempotency_key
        if isinstance(command, pb.CallCommandMessage):
            self._seals.pop(work, None)
        else:
            self._seals[work] = seal_among(command.headers)
            self._work[command.invocation_id_notification_idx] = work

    def note_notification(self, notification: pb.Notification) -> None:
        if self._work and notification.invocation_id and (work := self._work.pop(notification.completion_id, None)):
            self._work[notification.invocation_id] = work

    def seal_for(self, attach: pb.AttachInvocationCommandMessage) -> str:
        """Return the seal of the send whose result the command asks for; nothing if there is none."""
        named = attach.idempotent_request_target
        by_key = named.service_name, named.handler_name, named.service_key, named.idempotency_key
        return self._seals.get(self._work.get(attach.invocation_id, by_key), "")
