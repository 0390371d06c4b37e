"""The stored increments of a step are always a prefix of the list that its app has."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.machine.journal import step_records
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import INCREMENTS_FORMAT
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.namespaces import DEFAULT
from tests.partition_processor.machine.test_namespaces import CALLER, Partition, target


def stored_after(changes: list[tuple[int, bytes]], format: int = INCREMENTS_FORMAT) -> list[bytes | None]:
    partition = Partition(format)
    partition.apply(c.Invoke(CALLER, target(DEFAULT), b""))
    for kept, values in changes:
        message = ep.StepProgress(step=1, increments=ep.Increments(kept=kept, values=values.split(), keeps_value=True))
        partition.apply(c.Effects(CALLER, 1, (c.StoredFrame(MessageType.STEP_PROGRESS, message.SerializeToString()),)))
    return [record.progress for _, record in partition.storage.scan(t.STEP_RECORDS, t.sortable_id(CALLER))]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ([(0, b"a b"), (2, b"c")], b"a b c"),
        ([(0, b"a b c"), (1, b"d")], b"a d"),
        ([(0, b"a"), (2, b"gap"), (2**32 - 1, b"gap")], b"a"),
        ([(0, b"a b c d e")], b"a b c d"),
        ([(0, b"aaaa b"), (1, b"large"), (2, b"c")], b"aaaa"),
    ],
)
def test_a_report_keeps_a_prefix_and_appends_what_fits(changes, expected, monkeypatch) -> None:
    monkeypatch.setattr(step_records, "STEP_INCREMENTS_MAX", 4)
    monkeypatch.setattr(step_records, "INCREMENTS_BYTES_MAX", 8)
    assert stored_after(changes) == expected.split()


def test_an_earlier_format_overlooks_increments_as_its_release_does() -> None:
    assert stored_after([(0, b"a")], INCREMENTS_FORMAT - 1) == [b""]
