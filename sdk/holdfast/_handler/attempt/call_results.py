"""Reads the result of a call, or ends the attempt if it would misread what another release has written."""

from __future__ import annotations

from typing import Any

from holdfast._calls import wire
from holdfast._calls.results import MisreadResult, read_result
from holdfast._handler.attempt.newer_fields import ForeignValue, must_wait
from holdfast._handler.attempt.received import stable
from holdfast._handler.journal.journal import Journal
from holdfast.errors import InvalidValue
from holdfast.serde import Serde
from holdfast_proto import protocol_pb2 as pb


def result_decoder(
    journal: Journal, number: int, serde: Serde[Any], what: str, called_as: str = "", *, may_be_missing: bool = False
) -> wire.Decode[Any]:
    """Return the decoder for the completion ``number``. If it ``may_be_missing``, it yields None for no value.

    ``called_as`` is as for `read_result`."""
    reader = stable(journal, "result", number, serde)

    def read(content: bytes) -> Any:
        return wire.read_value(reader, content, what)

    def decode(notification: pb.Notification) -> Any:
        if may_be_missing and not notification.HasField("value"):
            return None
        content = notification.value.content
        try:
            return read_result(serde, content, read, called_as)
        except MisreadResult as error:
            way_out = "It waits for a release of this caller that has the callee's type"
            raise must_wait(journal, ForeignValue(f"{what} {error.problem}. {way_out}", error.quoting)) from None
        except InvalidValue:
            if may_be_missing and content == b"null":
                return None
            raise

    decode.serde, decode.is_result = serde, True  # type: ignore[attr-defined]  # see `newer_fields.checking_fields`
    return decode
