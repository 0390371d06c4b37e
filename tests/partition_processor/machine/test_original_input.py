"""Another body under an idempotency key is recognised for as long as the key is retained, with or without a journal."""

import pytest

from holdfast_partition_processor.machine.retention import original_input
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from tests.partition_processor.machine.test_large_reads import CART, ID, Partition


def input_of(body, header=""):
    headers = [pb.Header(key="x-request-id", value=header)]
    return pb.InputCommandMessage(headers=headers, value=pb.Value(content=body)).SerializeToString()


def run(steps, journal_retention_ms, version=c.FORMAT_VERSION):
    """Start an invocation with the body "first", and return what it says to some bodies after each step."""
    partition, answers = Partition(version), []
    retentions = {"completion_retention_ms": 9_000, "journal_retention_ms": journal_retention_ms}
    partition.apply(c.Invoke(ID, CART, input_of(b"first"), idempotency_key="k", **retentions))
    row = partition.storage.get_invocation(t.sortable_id(ID))
    for step in steps.split():
        output = pb.OutputCommandMessage(value=pb.Value(content=b"1")).SerializeToString()
        checkpoint = ep.Checkpoint(input=b"next").SerializeToString()
        frames = c.StoredFrame(MessageType.OUTPUT, output), c.StoredFrame(MessageType.END, b"")
        commands = {
            "checkpoint": c.Effects(ID, row.attempt, (c.StoredFrame(MessageType.CHECKPOINT, checkpoint),)),
            "end": c.Effects(ID, row.attempt, frames),
            "kill": c.Kill(ID),
            "purge": c.Purge(ID, journal_only=True),
        }
        partition.apply(commands[step])
        row = partition.storage.get_invocation(t.sortable_id(ID))
        bodies = (b"first", b"next", b"")
        calls = [c.Invoke(ID, CART, input_of(body, step)) for body in bodies]
        answers.append([original_input.differs_by_value(partition.storage, row, call) for call in calls])
    assert row.journal_purged
    return answers


@pytest.mark.parametrize("journal_retention_ms", [0, 1_000])
@pytest.mark.parametrize("steps", ["end purge", "kill purge", "checkpoint checkpoint end purge"])
def test_only_the_first_body_matches(steps, journal_retention_ms):
    assert run(steps, journal_retention_ms) == [[False, True, True]] * len(steps.split())


def test_format_3_stores_no_digest_and_then_refuses_no_body():
    assert run("end purge", 1_000, version=3) == [[False, True, True], [False, False, False]]
