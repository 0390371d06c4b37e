"""Parts of frames that are built without protobuf."""

import pytest

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import value_prefix


@pytest.mark.parametrize("size", [0, 1, 125, 126, 127, 128, 16_380, 16_384, 3_000_000])
@pytest.mark.parametrize("kind", [pb.InputCommandMessage, pb.OutputCommandMessage])
def test_value_prefix_matches_protobuf_encoding(kind, size):
    value = b"x" * size
    assert value_prefix(size) + value == kind(value=pb.Value(content=value)).SerializeToString()
