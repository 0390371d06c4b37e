"""A limit on unwritten bytes refuses the services that caused them, and no others."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_log.types import LogFull, Overloaded
from holdfast_partition_processor.leader.processor import ProcessorOptions
from holdfast_partition_processor.leader.proposing.proposals import ProposalLimits
from holdfast_partition_processor.model.command import Effects, Ingest, Invoke, Kill, StoredFrame
from holdfast_partition_processor.tables.errors import StoreFull
from holdfast_partition_processor.tables.store import LmdbStore, StoreOptions
from holdfast_partition_processor.tables.write_back import WriteBackOptions
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.namespaces import qualify
from tests.partition_processor.leader.fakes import invoke
from tests.partition_processor.leader.fixture import Fixture, leading

LIMIT = 1 << 20
_numbers = count(1)


def call(service: str, size: int = 0) -> Invoke:
    command = invoke(next(_numbers))
    body = pb.InputCommandMessage(value=pb.Value(content=bytes(size))).SerializeToString()
    return replace(command, target=replace(command.target, service=service), input=body)


def accepts(f: Fixture, command: Invoke | Ingest) -> bool:
    try:
        f.processor.submit(command)
    except Overloaded:
        return False
    return True


@pytest.fixture
async def f(tmp_path: Path) -> AsyncIterator[Fixture]:
    """A leader whose tables are written back only on request."""
    store = LmdbStore.open(tmp_path, partition=0, options=StoreOptions(overlay_bytes_max=LIMIT))
    fixture = leading(store, ProcessorOptions(write_back=WriteBackOptions(seconds=6_000, pending_bytes=1 << 40)))
    store.write_back = lambda applied_index: None
    yield fixture
    del store.write_back
    await fixture.processor.close()


async def test_a_large_input_gets_only_its_own_service_refused_until_it_is_written(f: Fixture) -> None:
    f.processor.submit(call("convert", 2 * LIMIT))
    await f.commit()
    assert accepts(f, call("shop"))
    assert accepts(f, call("photos", LIMIT // 4))
    assert accepts(f, Ingest(1, 1, call("convert"))), "a small message must not hold up those behind it"
    assert not accepts(f, call("convert"))
    assert not accepts(f, Ingest(1, 2, call("convert", LIMIT // 8)))
    assert not accepts(f, Ingest(b"producer", 1, call("convert")))
    await f.commit()
    LmdbStore.write_back(f.store, f.processor.applied_index)
    await f.processor.save()
    f.processor.submit(call("videos", 2 * LIMIT))
    await f.commit()
    assert accepts(f, call("convert"))


async def test_what_a_handler_stores_is_charged_to_its_service(f: Fixture) -> None:
    f.processor.submit(call("convert"))
    await f.commit()
    row = f.invokers[-1].started[0].invocation
    output = pb.OutputCommandMessage(value=pb.Value(content=bytes(2 * LIMIT))).SerializeToString()
    f.processor.submit(Effects(row.id, row.attempt, (StoredFrame(MessageType.OUTPUT, output),)))
    await f.commit()
    assert not accepts(f, call("convert"))
    assert accepts(f, call("shop"))


async def test_the_excess_of_one_service_and_of_all_together_is_bounded(f: Fixture) -> None:
    f.processor.submit(call("convert", 2 * LIMIT))
    await f.commit()
    assert 0 < sum(accepts(f, call("flood")) for _ in range(100)) < 20
    assert 0 < sum(accepts(f, call(f"large{n}", LIMIT // 8)) for n in range(20)) <= 4
    assert 100 < sum(accepts(f, call(f"small{n}")) for n in range(1_000)) < 256


async def test_a_full_disk_refuses_every_service(f: Fixture) -> None:
    f.store.failure = StoreFull("no room")
    f.processor.submit(call("convert", 2 * LIMIT))
    await f.commit()
    with pytest.raises(LogFull):
        f.processor.submit(call("shop"))
    f.store.failure = None


async def test_bytes_that_wait_for_the_log_get_only_their_service_refused_and_only_in_that_term() -> None:
    f = leading(options=ProcessorOptions(proposals=ProposalLimits(bytes_max=LIMIT)))
    f.log.writable = False
    f.processor.submit(call("convert", 2 * LIMIT))
    assert accepts(f, call("shop"))
    assert accepts(f, Ingest(1, 1, Kill(bytes(24))))
    assert not accepts(f, call("convert"))
    f.processor._proposals.abandon()
    f.processor.submit(call("videos", 2 * LIMIT))
    assert accepts(f, call("convert"))


async def test_the_other_nodes_are_warned_of_a_large_command() -> None:
    f = leading()
    f.processor.submit(call("convert", 2 * LIMIT))
    assert f.log.announced > 2 * LIMIT


async def test_a_namespace_with_many_services_leaves_room_for_others(f: Fixture) -> None:
    f.processor.submit(call("convert", 2 * LIMIT))
    await f.commit()
    assert {accepts(f, call(qualify("staging", f"s{number}"))) for number in range(300)} == {True, False}
    assert accepts(f, call("shop"))
