"""When a node stores the marks of a producer's records."""

from __future__ import annotations

import pytest

from holdfast_cluster.core.ingress.sequence_check import SequenceCheck
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model.cluster.release import RECORD_MARKS_FORMAT
from holdfast_partition_processor.model.features.record_marks import SequenceMarks
from tests.cluster.ingress.fakes import CATALOG
from tests.cluster.ingress.test_ingestion import Partition, batch, served


@pytest.mark.parametrize("format", [RECORD_MARKS_FORMAT - 1, RECORD_MARKS_FORMAT])
async def test_the_first_records_are_marked_before_they_are_sent_once_the_upgrade_is_finished(
    monkeypatch: pytest.MonkeyPatch, format: int
) -> None:
    partition, records = Partition(), batch(0, 1)
    marked: list[tuple[list[int], int]] = []

    async def submit(self: SequenceCheck, added: SequenceMarks | None) -> str:
        if added is not None:
            marked.append(([mark.offset for mark in added.marks], len(partition.deliveries)))
        return "[]"

    monkeypatch.setattr(SequenceCheck, "_submit", submit)
    for record in records.records:
        record.digests.digest = 1
    catalog = Catalog.of(CATALOG.deployments.values(), format=format)
    async with served(partition, lambda: catalog) as (stub, _):
        await stub.Ingest().write(records)
        await partition.delivered(2)
    assert marked == ([([0, 1], 0)] if format == RECORD_MARKS_FORMAT else [])
