"""The hand-written encoders produce the same bytes as protobuf, and cached places are right."""

import pytest

from holdfast._handler.journal import commands
from holdfast._handler.journal.places import issued_at
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import REQUESTED_ACK, MessageType, encode_frame

SIZES = [0, 1, 125, 126, 127, 128, 16_380, 16_381, 16_384, 2_097_152]


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("key", [b"", b"status", b"k" * 200], ids=len)
def test_commands_are_encoded_as_protobuf_does(key, size):
    content = b"x" * size
    value = pb.Value(content=content)
    pairs = [
        (commands.set_state(key, content), pb.SetStateCommandMessage(key=key, value=value)),
        (commands.get_eager_state(key, content), pb.GetEagerStateCommandMessage(key=key, value=value)),
        (commands.get_eager_state(key, None), pb.GetEagerStateCommandMessage(key=key, void=pb.Void())),
        (commands.output(content), pb.OutputCommandMessage(value=value)),
        (commands.value_notification(content), pb.Notification(value=value)),
    ]
    for encoded, message in pairs:
        assert encoded == message.SerializeToString(), type(message)


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("number", [1, 127, 128, 70_000])
def test_steps_are_encoded_as_protobuf_does(number, size):
    name_field = pb.RunCommandMessage(name="charge").SerializeToString()
    command = pb.RunCommandMessage(result_completion_id=number, name="charge")
    assert commands.run(number, name_field) == command.SerializeToString()
    proposal = pb.ProposeRunCompletionMessage(result_completion_id=number, value=b"x" * size)
    frame = encode_frame(MessageType.PROPOSE_RUN_COMPLETION, proposal.SerializeToString(), REQUESTED_ACK)
    assert commands.proposal_frame(number, proposal.value, REQUESTED_ACK) == frame


def test_each_call_site_has_its_own_place_even_if_its_code_is_freed():
    for line in range(1, 50):
        code = compile("\n" * (line - 1) + "places += [issued_at(1)]\nplaces += [issued_at(1)]", "/app/shop.py", "exec")
        places = []
        exec(code, {"places": places, "issued_at": issued_at})  # noqa: S102 - the code must be freed afterwards
        del code
        shown = [pb.IssuedAt.FromString(place).place for place in places]
        assert shown == [f"app/shop.py:{number}, in <module>" for number in (line, line + 1)]
