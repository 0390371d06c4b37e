"""How a node chooses among the workers of a version, when some of them stall or drain."""

import pytest

from holdfast_partition_processor.endpoints.grpc import workers
from holdfast_partition_processor.endpoints.grpc.sessions import EndpointSessions
from holdfast_partition_processor.endpoints.grpc.workers import WorkerPool
from holdfast_proto.sessions.session import PROTOCOL_VIOLATION, Limits
from tests.partition_processor.endpoints import played_workers
from tests.partition_processor.endpoints.played_workers import connect, opened
from tests.waiting import until

pool = played_workers.pool


async def test_a_silent_worker_is_avoided_and_then_loses_its_session(pool, monkeypatch):
    monkeypatch.setattr(workers, "HEARTBEAT_SECONDS", 0.001)
    silent, _ = connect(pool, "silent")
    stuck = opened(pool)
    monkeypatch.setattr(workers, "LOST_TICKS", 10**9)
    healthy, _ = connect(pool, "healthy")
    await until(lambda: silent.is_stalled)
    healthy.receive(b"")
    users = [opened(pool) for _ in range(5)]
    assert all(user.stream.session is healthy.mux for user in users)

    monkeypatch.setattr(workers, "LOST_TICKS", 200)
    await until(lambda: (healthy.receive(b""), stuck.failure)[1])
    assert pool.sessions == [healthy]
    assert not any(user.failure for user in users)


async def test_a_worker_whose_frames_are_refused_does_not_attract_the_attempts(pool):
    broken, _ = connect(pool, "broken")
    connect(pool, "healthy")
    failed = 0
    for _ in range(100):
        stream = opened(pool).stream
        if stream.session is broken.mux:
            failed += 1
            stream.reset(PROTOCOL_VIOLATION, "the endpoint sent a malformed frame")
        else:
            stream.close()
    assert failed == 1


async def test_attempts_wait_in_order_while_the_workers_are_full(pool):
    connect(pool, "small", Limits(streams_max=1))
    first, second, third = (opened(pool) for _ in range(3))
    first.stream.close()
    assert second.stream is not None
    assert third.stream is None
    other, _ = connect(pool, "other")
    assert third.stream.session is other.mux


async def test_a_draining_worker_is_acknowledged_and_its_session_ends_with_its_last_attempt(pool):
    session, app = connect(pool, "draining")
    running = opened(pool)
    app.on_drain = lambda: None
    app.send_drain()
    session.receive(app.take())
    app.receive(session.take())
    assert app.peer_is_draining

    later = opened(pool)
    await until(lambda: later.failure)
    assert (later.stream, pool.health.up, session.ended) == (None, False, None)
    running.stream.close()
    await until(lambda: session.ended)
    assert running.failure is None


@pytest.mark.parametrize("other_ends_by", ["goodbye", "crash"])
async def test_a_draining_worker_learns_whether_it_is_the_last_and_a_crash_is_no_goodbye(pool, other_ends_by):
    def say_goodbye(session, app):
        app.on_drain = lambda: None
        app.send_drain(stays=True)
        session.receive(app.take())

    def is_last():
        app.receive(session.take())
        return app.is_last_worker

    (session, app), other = connect(pool, "a"), connect(pool, "b")
    pool._expected.clear()
    say_goodbye(session, app)
    assert (is_last(), pool.has_said_goodbye) == (False, False)
    if other_ends_by == "goodbye":
        say_goodbye(*other)
    else:
        other[0].end("its connection was lost")
        pool._expected.clear()
    assert (is_last(), pool.has_said_goodbye) == (True, other_ends_by == "goodbye")
    connect(pool, "c")
    assert (is_last(), pool.has_said_goodbye) == (False, False)


async def test_a_broadcast_reaches_later_sessions_but_not_the_skipped_worker(pool):
    skipped, _ = connect(pool, "a")
    other, _ = connect(pool, "b")
    reached = []
    pool.broadcast(reached.append, 60, skipped.mux)
    connect(pool, "a")
    later, _ = connect(pool, "c")
    assert reached == [other.mux, later.mux]


@pytest.mark.parametrize(("announced_ms", "ticks"), [([100_000], 53), ([100_000, 0], 20), ([1_000], 20)])
async def test_a_worker_keeps_its_session_for_the_silence_that_it_has_announced(pool, announced_ms, ticks):
    session, app = connect(pool, "solver")
    for milliseconds in announced_ms:
        app.announce_silence(milliseconds)
        session.receive(app.take())
    for _ in range(ticks):
        assert session.ended is None
        session._timer.cancel()
        session._tick()
    assert session.ended is not None


async def test_a_worker_that_has_connected_again_is_not_waited_for_on_its_earlier_route(pool):
    (earlier, app), (other, _) = connect(pool, "solver"), connect(pool, "other")
    for session in (earlier, other):
        app.announce_silence(100_000)
        session.receive(app.take())
    connect(pool, "solver")
    assert (earlier.mux.may_be_silent, other.mux.may_be_silent) == (False, True)


def tick(session):
    session._timer.cancel()
    session._tick()


@pytest.mark.parametrize("other", ["responds", "is silent too", "is drained", "follows a drain", "is another worker"])
async def test_a_silent_session_ends_early_only_if_its_worker_responds_by_another_route(pool, other):
    silent, _ = connect(pool, "a")
    stuck = opened(pool)
    later, _ = connect(pool, "b" if other == "is another worker" else "a")
    later.mux.is_stalled, later.mux.peer_is_draining = other == "is silent too", other == "is drained"
    silent.mux.peer_is_draining = other == "follows a drain"
    for _ in range(workers.STALLED_TICKS):
        assert stuck.failure is None
        tick(silent)
    assert stuck.failure == (503 if other == "responds" else None)


async def test_a_worker_gets_a_heartbeat_at_each_tick_until_it_stalls(pool):
    session, app = connect(pool, "a")
    app.receive(session.take())
    sent = [tick(session) or session.take() for _ in range(5)]
    assert sent == [b"", b"", None, None, b""]


@pytest.mark.parametrize("then", ["returns", "stays away", "had drained"])
async def test_a_worker_that_loses_its_session_is_expected_back_for_a_short_time(monkeypatch, then):
    monkeypatch.setattr(workers, "RECONNECT_SECONDS", 0)
    monkeypatch.setattr(workers, "ABSENCE_TICK_SECONDS", 0.001)
    monkeypatch.setattr(workers, "RETURN_SECONDS", 0.01)
    pool = WorkerPool("v1", "node-1", Limits())
    session, _ = connect(pool, "a")
    await until(lambda: not pool.connected()[1])
    session.mux.peer_is_draining = then == "had drained"
    session.end("its connection was lost")
    assert pool.connected()[1] == (then != "had drained")
    if then == "returns":
        connect(pool, "a")
    elif then == "stays away":
        await until(lambda: not pool.connected()[1])
    assert not pool.connected()[1]
    pool.close("the test is over")


async def test_workers_get_their_time_to_reconnect_from_when_the_node_has_its_catalog(monkeypatch):
    monkeypatch.setattr(workers, "RECONNECT_SECONDS", 0)
    sessions = EndpointSessions("node-1")
    connect(pool := sessions.workers_of("v1"), "relayed")
    await until(lambda: not pool.connected()[1])
    sessions.catalog_loaded()
    assert pool.connected()[1]
    await sessions.close()
