"""A batch of short calls goes to one worker, and all other calls are spread."""

from types import SimpleNamespace

import pytest

from holdfast_partition_processor.endpoints.grpc import bursts
from holdfast_partition_processor.endpoints.grpc.workers import WorkerPool
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import MessageType, encode_frame
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.sessions.session import Limits
from tests.partition_processor.endpoints.played_workers import connect

OPEN = encode_frame(MessageType.OPEN, b"")


@pytest.fixture
async def pool(monkeypatch):
    monkeypatch.setattr(bursts, "TICK_SECONDS", 1_000)
    pool = WorkerPool(qualify("shop", "v1"), "node-1", Limits())
    for name in "abcd":
        connect(pool, name)
    yield pool
    pool.close("the test is over")


def report(pool, microseconds, times=bursts.REPORTS):
    time = ep.CallTime(service="jobs", handler="job", microseconds=microseconds)
    pool.sessions[0].receive(ep.SessionFlush(call_times=[time] * times).SerializeToString())


def start(pool, count, handler="job"):
    """Start calls, and return the numbers that the workers have then."""
    for _ in range(count):
        names = (qualify("shop", "jobs"), handler)
        pool.open(SimpleNamespace(handler=names, opened=lambda stream: stream.send(OPEN), lost=lambda *_: None))
    return sorted(len(session.mux.streams) for session in pool.sessions)


@pytest.mark.parametrize(
    ("reports", "calls", "expected"),
    [
        ([], 8, [2, 2, 2, 2]),
        ([50] * 4, 8, [0, 0, 0, 8]),
        ([0] * 4, 130, [0, 2, 64, 64]),
        ([1_000] * 4, 8, [0, 0, 3, 5]),
        ([3_000] * 4, 8, [2, 2, 2, 2]),
        ([50] * 5 + [100_000] * 13, 8, [2, 2, 2, 2]),
        ([50] * 5 + [100_000], 8, [0, 0, 0, 8]),
        ([50] * 16 + [60_000_000] + [50] * 16, 8, [2, 2, 2, 2]),
        ([100_000, 50], 8, [2, 2, 2, 2]),
        ([100_000] + [50] * 10, 8, [0, 0, 0, 8]),
    ],
)
async def test_a_burst_holds_a_few_milliseconds_of_measured_work(pool, reports, calls, expected):
    for microseconds in reports:
        report(pool, microseconds, times=1)
    assert start(pool, calls) == expected


async def test_a_short_handler_whose_calls_no_longer_end_is_spread(pool):
    report(pool, 50)
    for _ in range(bursts.VALID_TICKS + 1):
        pool._call_times._tick()
    assert start(pool, 8) == [2, 2, 2, 2]
    report(pool, 90_000, times=1)
    assert start(pool, 8) == [4, 4, 4, 4]


async def test_other_handlers_neither_join_a_burst_nor_begin_one(pool):
    report(pool, 50)
    start(pool, 4)
    start(pool, 2, "render")
    assert start(pool, 4) == [1, 1, 4, 4]


@pytest.mark.parametrize("event", ["is sent", "drains", "concurrency", "streams_max", "peer_is_full", "is_stalled"])
async def test_a_burst_ends_with_its_message_or_when_its_worker_can_take_no_more(pool, event):
    report(pool, 50)
    start(pool, 2)
    (session,) = (each for each in pool.sessions if each.mux.streams)
    if event == "is sent":
        session.take()
    elif event == "drains":
        pool.on_draining(session)
    elif event in ("concurrency", "streams_max"):
        session.mux.peer = Limits(**{event: 2})
    else:
        setattr(session.mux, event, True)
    assert start(pool, 3) == [0, 0, 2, 3]
