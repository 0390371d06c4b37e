"""The limits of claims. `tests/simulation/scratch` follows them through calls, resets and restores."""

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.machine.retention import scratch
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.names.scratch import folder_name
from holdfast_proto.protocol_pb2 import UseScratchCommandMessage
from tests.simulation.scratch.world import World, frame

CALL = c.Invoke(bytes(24), c.Target("jobs", "work", None, c.HandlerType.SERVICE), b"")


def folder(id=CALL.id, namespace="", run=""):
    return folder_name(cluster_id=1, history=0, namespace=namespace, invocation_id=encode_invocation_id(id), run=run)


def claim(*folders):
    return c.Effects(
        CALL.id, 1, tuple(frame(MessageType.USE_SCRATCH, UseScratchCommandMessage(folder=each)) for each in folders)
    )


def row_after(command):
    world = World(0)
    world.apply(CALL)
    world.apply(command)
    return world.rows()[0]


@pytest.mark.parametrize("other", ["uploads", folder(id=b"x" * 24), folder(namespace="team")])
def test_an_invocation_claims_only_its_own_folder(other):
    row = row_after(claim(other))
    assert (row.scratch, row.commands) == ("", 1)


def test_a_claim_never_changes_and_stays_in_its_namespace():
    row = row_after(claim(folder(), folder(run="later")))
    foreign = replace(CALL.target, service=qualify("team", "jobs"))
    assert [row.commands, *(scratch.passed_on(row, each) for each in (CALL.target, foreign))] == [3, folder(), ""]


def test_an_outbox_that_is_too_long_to_read_proves_nothing(monkeypatch):
    monkeypatch.setattr(scratch, "OUTBOX_MESSAGES_MAX", 1)
    storage, problems = World(0).partitions[0], []
    for sequence in range(2):
        storage.put(t.OUTBOX, b"\0\1", sequence.to_bytes(8), CALL)
        problems.append(bool(scratch.survey(storage, [folder()]).problem))
    assert problems == [False, True]
