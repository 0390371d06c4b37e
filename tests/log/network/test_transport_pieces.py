"""Over gRPC, a large Batch travels in pieces, each of which counts as a sign of life."""

import random
from collections import deque

import pytest

from holdfast_log.network.message_codec import BadMessage
from holdfast_log.network.transport import MIB, TransportOptions
from holdfast_log.network.transport_grpc import PIECE_BYTES, _GrpcBatchStream
from holdfast_proto.fabric_pb2 import Batch, Fragment


class Loop(deque):
    """A gRPC stream that returns what was written to it."""

    async def write(self, batch):
        self.append(batch)

    async def read(self):
        return self.popleft() if self else None


async def written(size, *, checked=False):
    stream = _GrpcBatchStream(wire := Loop(), TransportOptions(queue_bytes_max=MIB))
    if checked:
        stream.check()
    stream.write(batch := Batch(fragment=Fragment(content=random.Random(size).randbytes(size))))
    await stream.written()
    return stream, wire, batch


@pytest.mark.parametrize("checked", [False, True])
async def test_a_batch_of_any_size_arrives_whole_and_shows_its_progress(checked):
    for size in (pieces * PIECE_BYTES - less for pieces in (1, 2, 5) for less in range(24)):
        stream, _, batch = await written(size, checked=checked)
        assert await stream.read() == batch
        assert stream.arrived >= size / PIECE_BYTES
        assert await stream.read() is None


async def test_pieces_beyond_the_limit_are_refused():
    stream, _, _ = await written(2 * MIB)
    with pytest.raises(BadMessage, match="exceeds"):
        await stream.read()


async def test_a_batch_that_lacks_a_piece_is_never_returned():
    stream, wire, _ = await written(3 * PIECE_BYTES)
    wire.pop()
    assert await stream.read() is None
    stream, wire, _ = await written(3 * PIECE_BYTES)
    del wire[1]
    with pytest.raises(BadMessage):
        await stream.read()
