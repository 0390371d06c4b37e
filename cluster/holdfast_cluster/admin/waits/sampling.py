"""Estimates what the calls of a handler wait for at one moment, cheaply enough to be asked during a benchmark."""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

from holdfast_cluster.admin.waits.inquiry import Inquiry
from holdfast_cluster.admin.waits.questions import AwaitedSample, OneWait, OneWaitOf
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import decode_invocation_id

SAMPLE_SIZE = 32
"""Of all partitions together. Each invocation takes about 0.1 ms."""
PARTITION_SAMPLE_SIZE_MIN = 2
DEPTH_MAX = 8
"""Limit on the calls that are followed in a row, which may form a cycle."""


async def sample_waits(
    inquiry: Inquiry, partitions: int, request: pb.SampleWaitsRequest, covers: Callable[[str], bool]
) -> pb.WaitSample:
    question = AwaitedSample(
        request.service, request.handler, max(PARTITION_SAMPLE_SIZE_MIN, SAMPLE_SIZE // partitions)
    )

    async def sample(partition: int) -> list[pb.SampledWait]:
        calls, waits = await inquiry.ask(partition, question)
        innermost = await inquiry.available(_innermost(inquiry, wait, covers) for wait in waits)
        return [_message(wait, calls) for wait in innermost]

    samples = await inquiry.available(map(sample, range(partitions)))
    return pb.WaitSample(waits=chain.from_iterable(samples), incomplete=inquiry.lacks_answers)


async def _innermost(inquiry: Inquiry, wait: OneWait, covers: Callable[[str], bool]) -> OneWait:
    """Follow a wait for another invocation to what that one waits for, as far as the token may see."""
    for _ in range(DEPTH_MAX):
        if not wait.awaited_id:
            break
        awaited = decode_invocation_id(wait.awaited_id)
        inner = await inquiry.ask(inquiry.partition_of(awaited), OneWaitOf(awaited))
        if inner.service and not covers(inner.service):
            break
        wait = inner
    return wait


def _message(wait: OneWait, calls: float) -> pb.SampledWait:
    return pb.SampledWait(
        calls=calls,
        kind=pb.Cause.Kind.ValueType(wait.kind),
        is_committing=wait.is_committing,
        service=wait.service,
        handler=wait.handler,
        key=wait.key,
        limit=wait.limit,
        detail=wait.detail,
    )
