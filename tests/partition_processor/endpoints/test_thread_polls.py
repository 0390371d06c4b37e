"""Over HTTP, a thread's permits are released when its own process reports its end, or can't be asked any more."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.endpoints.http import thread_poll
from holdfast_partition_processor.model.action import PermitsRetained
from holdfast_partition_processor.model.command import HttpEndpoint, ReleasePermits
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features import http_binding
from tests.partition_processor.endpoints.http_bench import Bench, Request
from tests.partition_processor.endpoints.http_bench import bench as bench
from tests.partition_processor.invoker.conftest import INPUT
from tests.partition_processor.invoker.fake_endpoint import run
from tests.waiting import until

OWN = {"x_holdfast_process": "p1"}
ENDED, RUNS, OTHER = (200, OWN), (202, OWN), (409, {})


async def kill_during_a_step(bench: Bench, named: dict[str, str], answers: list[tuple[int, dict[str, str]]]) -> None:
    """The last of the ``answers`` to the polls is repeated."""

    async def runs_a_step(request: Request) -> None:
        request.begin(kind=http_binding.INVOCATION_TYPE, **named)
        request.stream.send(run(1))

    async def answers_poll(request: Request) -> None:
        await request.until(lambda: request.ended)
        status, fields = answers.pop(0) if len(answers) > 1 else answers[0]
        request.begin(status, **fields)
        request.stream.send(b"", True)

    bench.use(HttpEndpoint(native=True, bidirectional=False))
    bench.server.scripts |= {"greet": runs_a_step, "threads": answers_poll}
    killed = bench.start(bench.row(), INPUT)
    await until(lambda: bench.host.submitted)
    bench.invoker.permits_retained(PermitsRetained(killed))


def releases(bench: Bench) -> list[bool]:
    """Return, for each release, whether the app has confirmed it."""
    return [not each.is_unconfirmed for each in bench.host.submitted if isinstance(each, ReleasePermits)]


@pytest.mark.parametrize(
    ("named", "answers", "is_confirmed"),
    [
        pytest.param(OWN, [OTHER, RUNS, (503, {}), OTHER, ENDED], True, id="behind a balancer"),
        pytest.param(OWN, [(404, {})], False, id="a gateway lacks the route"),
        pytest.param(OWN, [(200, {})], False, id="a catch-all route"),
        pytest.param({}, [], False, id="an earlier SDK"),
        pytest.param({"x_holdfast_process": "p" * 65}, [], False, id="a malformed id"),
    ],
)
async def test_the_node_asks_until_the_process_answers(bench: Bench, named, answers, is_confirmed) -> None:
    await kill_during_a_step(bench, named, list(answers))
    await until(lambda: releases(bench))
    polls = bench.server.requests[1:]
    assert (releases(bench), len(polls)) == ([is_confirmed], len(answers))
    for poll in polls:
        assert poll.head.headers[http_binding.PROCESS_HEADER] == b"p1"
        assert ep.WatchThreads.FromString(poll.body).HasField("stop_created_at_ms")


async def test_a_process_that_is_never_reached_counts_as_lost(bench: Bench, monkeypatch) -> None:
    monkeypatch.setattr(thread_poll, "SILENT_SECONDS_MAX", 0.1)
    await kill_during_a_step(bench, OWN, [OTHER])
    await until(lambda: releases(bench))
    assert releases(bench) == [False]


async def kill_before_the_response(bench: Bench, endpoint: HttpEndpoint) -> Request:
    async def is_silent(request: Request) -> None:
        pass

    bench.use(endpoint)
    bench.server.scripts |= {"greet": is_silent, "threads": is_silent}
    killed = bench.start(bench.row(), INPUT)
    await until(lambda: bench.server.requests)
    bench.invoker.permits_retained(PermitsRetained(killed))
    return bench.server.requests[0]


@pytest.fixture
def no_time_limit(monkeypatch) -> None:
    monkeypatch.setattr(thread_poll, "SILENT_SECONDS_MAX", 3_600)
    monkeypatch.setattr(thread_poll, "UNTOLD_SECONDS_MAX", 3_600)


@pytest.mark.usefixtures("no_time_limit")
@pytest.mark.parametrize("bidirectional", [True, False])
async def test_a_kill_before_the_response_waits_for_it_to_name_the_process(bench: Bench, bidirectional: bool) -> None:
    request = await kill_before_the_response(bench, HttpEndpoint(native=True, bidirectional=bidirectional))
    await until(lambda: request.ended or request.lost)
    request.begin(kind=http_binding.INVOCATION_TYPE, **OWN)
    request.stream.send(run(1))
    await until(lambda: bench.host.submitted or (request.lost and bench.server.requests[1:]))
    assert not bench.host.submitted
    poll = bench.server.requests[1]
    poll.begin(200, **OWN)
    poll.stream.send(b"", True)
    await until(lambda: releases(bench))
    assert releases(bench) == [True]


@pytest.mark.usefixtures("no_time_limit")
@pytest.mark.parametrize("cause", ["an earlier SDK", "a refusal", "a lost request", "silence", "an SDK of Restate"])
async def test_a_killed_request_that_names_no_process_gives_up_its_permits(bench: Bench, monkeypatch, cause) -> None:
    if cause == "silence":
        monkeypatch.setattr(thread_poll, "UNTOLD_SECONDS_MAX", 0.01)
    endpoint = HttpEndpoint(native=cause != "an SDK of Restate", bidirectional=False)
    request = await kill_before_the_response(bench, endpoint)
    if cause == "a lost request":
        request.stream.reset()
    elif cause in ("an earlier SDK", "a refusal"):
        request.begin(503 if cause == "a refusal" else 200, kind=http_binding.INVOCATION_TYPE)
    await until(lambda: releases(bench) and request.stream.closed)
    assert (releases(bench), bench.server.requests) == ([False], [request])


@pytest.mark.usefixtures("no_time_limit")
async def test_a_deposed_leader_resets_the_request_that_it_kept_open(bench: Bench) -> None:
    request = await kill_before_the_response(bench, HttpEndpoint(native=True, bidirectional=False))
    bench.invoker.close()
    await until(lambda: request.lost)
    assert not releases(bench)
