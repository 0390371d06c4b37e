"""Until an upgrade is finished, commands that older nodes can't read stay out of the log and the tables."""

import asyncio

import pytest

from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.cluster import release
from holdfast_partition_processor.model.cluster.release import UpgradeIncomplete
from holdfast_partition_processor.model.command import (
    FORMAT_VERSION,
    PEER_FORMAT_MIN,
    Cancel,
    Ingest,
    Kill,
)
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_partition_processor.tables.store_file import inspect_copy
from tests.partition_processor.leader.fakes import invocation_id
from tests.partition_processor.leader.fixture import Fixture

NEW = Cancel(invocation_id(1))
OLD = Kill(invocation_id(1))


@pytest.fixture(autouse=True)
def cancel_is_new(monkeypatch):
    monkeypatch.setitem(release.COMMAND_FORMATS, Cancel, FORMAT_VERSION)


def formats(f: Fixture) -> list[int]:
    return [batch.version for batch in f.log.batches()]


def before_the_finish() -> Fixture:
    f = Fixture()
    f.processor._format_min = PEER_FORMAT_MIN
    f.log.run()
    return f


async def test_only_commands_that_the_previous_release_cannot_read_are_refused():
    f = before_the_finish()
    with pytest.raises(UpgradeIncomplete, match="holdfast cluster finish-upgrade"):
        f.processor.submit(NEW)
    f.processor.submit(OLD)
    await f.commit()
    assert formats(f) == [PEER_FORMAT_MIN]


async def test_a_later_leader_keeps_the_format_that_the_tables_record():
    f = before_the_finish()
    f.processor.submit(OLD)
    await f.commit()
    f.processor.raise_format(FORMAT_VERSION)
    f.processor.submit(OLD)
    assert f.processor.format == PEER_FORMAT_MIN
    await f.commit()
    f.log.depose()
    f.log.run()
    f.processor.submit(NEW)
    await f.commit()
    assert formats(f) == [PEER_FORMAT_MIN, FORMAT_VERSION, FORMAT_VERSION]


async def test_a_partition_without_commands_records_each_format_once():
    f = before_the_finish()
    for format in (1, PEER_FORMAT_MIN, FORMAT_VERSION, FORMAT_VERSION):
        f.processor.raise_format(format)
        await asyncio.sleep(0)
        f.processor.raise_format(format)
        await f.commit()
    assert formats(f) == [PEER_FORMAT_MIN, FORMAT_VERSION]
    assert f.log.commands() == []


async def test_a_message_from_another_partition_is_accepted_without_a_format_check():
    f = before_the_finish()
    f.processor.submit(Ingest(3, 1, NEW))
    await f.commit()
    assert formats(f) == [FORMAT_VERSION]


def test_nodes_allow_the_rules_of_the_release_whose_format_they_write():
    assert release.SDK_RULES_BY_FORMAT == {PEER_FORMAT_MIN: CURRENT_RULES - 1, FORMAT_VERSION: CURRENT_RULES}


async def test_earlier_releases_refuse_the_tables(tmp_path):
    store = LmdbStore.open(tmp_path, partition=0)
    f = Fixture(store)
    f.log.run()
    f.processor.submit(NEW)
    await f.commit()
    await f.processor.save()
    assert store._file._read_number(store._file.reader, b"format") == FORMAT_VERSION
    index = f.processor.applied_index
    await store.close()
    assert inspect_copy(tmp_path / "data.mdb", 0) == index, "this release opens the file"


def test_a_batch_carries_its_format():
    assert decode_batch(encode_batch(1, [OLD], FORMAT_VERSION)).version == FORMAT_VERSION


def test_the_item_of_a_job_needs_the_format_of_its_action():
    def needed(action: c.JobAction | None) -> int:
        return release.required_format(c.RunJobItem("job_1", invocation_id(1), 0, action))

    assert (needed(NEW), needed(OLD), needed(None)) == (FORMAT_VERSION, PEER_FORMAT_MIN, PEER_FORMAT_MIN)
