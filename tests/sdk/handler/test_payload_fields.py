"""Codecs see every user value in a journal command. A field that they missed would be stored unencrypted."""

from holdfast._handler.attempt.payloads import _PAYLOADS
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES


def test_every_field_with_a_user_value_is_listed_for_codecs():
    value_fields = {
        (code, field.name)
        for code, message in COMMAND_MESSAGES.items()
        for field in message.DESCRIPTOR.fields
        if field.message_type is pb.Value.DESCRIPTOR or field.name in ("parameter", "items")
    }
    assert value_fields == {(code, name) for code, name in _PAYLOADS.items() if code in COMMAND_MESSAGES}
