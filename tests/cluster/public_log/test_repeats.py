"""A log refuses a repeated sequence number that has other content."""

from __future__ import annotations

import grpc.aio
import pytest

from holdfast.log import LogClient, ProducerConflict
from holdfast_proto import log_pb2 as pb
from tests.cluster.public_log.site import serving


def request(text: str, first_sequence: int = 0) -> pb.AppendRequest:
    return pb.AppendRequest(producer_id="import", first_sequence=first_sequence, records=text.encode().split())


@pytest.mark.parametrize(
    ("trimmed", "other", "sequence"),
    [(0, "a x", 1), (0, "a b x d e", 2), (2, "a b x d", 2), (4, "x", 0), (4, "a b c x e", 3)],
)
async def test_other_records_are_refused_and_the_same_ones_dropped(trimmed: int, other: str, sequence: int) -> None:
    async with serving() as site:
        await site.stub.Append(request("a b"))
        await site.stub.Append(request("c d", 2))
        await site.stub.Trim(pb.TrimRequest(before_offset=trimmed))
        with pytest.raises(grpc.aio.AioRpcError, match=f"with sequence {sequence}.* resume after sequence 3"):
            await site.stub.Append(request(other))
        await site.stub.Append(request("b c", 1))
        await site.stub.Append(request("a b c d e"))
        assert (await site.stub.FindTail(pb.FindTailRequest())).tail_offset == 5


async def test_a_client_whose_sequence_another_program_has_used_raises() -> None:
    async with serving() as site, LogClient(site.address, producer_id="import") as client:
        await client.append(b"a")
        await site.stub.Append(request("theirs", 1))
        for _ in range(2):
            with pytest.raises(ProducerConflict, match="resume after sequence 1"):
                await client.append(b"mine")
