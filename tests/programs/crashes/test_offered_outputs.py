"""A task's result and its output share one commit, and every job ends as it would with a node that takes no offers."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from contextvars import ContextVar
from functools import partial
from itertools import cycle
from typing import Any
from unittest import mock

import flask
import pydantic
import pytest
from msgspec.structs import replace
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, sampling

from holdfast import Context, Interceptor, InvalidValue, Limit, RetryPolicy, Service, TerminalError, emit, saga
from holdfast._handler.attempt.offers import OFFER_BYTES_MAX
from holdfast._handler.steps.process.task_search import TASKS_MAX, TaskSearch
from holdfast._serving.sessions.session import AttemptStream
from holdfast._values.placeholder import Placeholder, message_of
from holdfast.flask import ApplicationContext
from holdfast.logging import InvocationFilter
from holdfast.serde import JsonSerde
from holdfast_partition_processor.leader.leadership import FRAMES_AT_ONCE, LeaderHost
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Cancel, Kill, PauseInvocation
from holdfast_proto.endpoint_pb2 import LogLines
from holdfast_proto.journal.framing import HEADER, OFFERING_STREAMS_MAX, MessageType, encode_frame
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.programs.crashes.rig import SYNC_SECONDS, CrashRig, commits_in_a_row
from tests.programs.pairs.rig import reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop

STEP_SECONDS = 0.02
OFFER, CONFIRMATION = "before OFFERED_OUTPUT reaches the node", "before OUTPUT_STORED reaches the app"
OUTPUT = "before OUTPUT reaches the node"


class Reversing:
    """A codec that lists what it has encoded."""

    def __init__(self) -> None:
        self.encoded: list[bytes] = []

    def encode(self, data: bytes) -> bytes:
        self.encoded.append(data)
        return data[::-1]

    def decode(self, data: bytes) -> bytes:
        return data[::-1]


def task_of(function: Any, **options: Any) -> tuple[Service, Any]:
    service = Service("jobs")
    return service, service.task(**options)(function)


def play(service: Service, story: Callable[[CrashRig], Awaitable[Any]], *, offers: bool = True, **options: Any) -> Any:
    """Without ``offers``, the app offers no output, as in a session with many streams."""

    async def run() -> Any:
        with closing(CrashRig(asyncio.get_running_loop(), **options)) as rig:
            await rig.deploy([service], take_over=False)
            await asyncio.sleep(10 * SYNC_SECONDS)
            rig.cut_at(None)
            outcome = await asyncio.wait_for(story(rig), 100)
            assert not rig.failure.done(), rig.failure.exception()
            return outcome

    limit = mock.patch("holdfast._serving.sessions.session.OFFERING_STREAMS_MAX", OFFERING_STREAMS_MAX if offers else 0)
    with limit, asyncio.Runner(loop_factory=VirtualLoop) as runner, reproducible(1, runner.get_loop()):
        return runner.run(run())


async def outcome_of(call: Awaitable[Any]) -> Any:
    try:
        result = await call
        return message_of(result) if type(result) is Placeholder else result
    except TerminalError as error:
        return error.code
    except InvalidValue as error:  # The result was no JSON.
        return str(error)


def journal(rig: CrashRig, invocation_id: str) -> list[bytes]:
    group = t.sortable_id(decode_invocation_id(invocation_id))
    return [frame.raw for _, frame in rig._node.processors[0].storage.scan(t.JOURNAL, group)]


def leftovers(rig: CrashRig) -> list[Any]:
    """Return the open streams at both ends, and the invocations of which the app keeps steps."""
    streams = [each for served in rig.app._served.values() for each in (*served.node.streams, *served.session.streams)]
    return [*streams, *rig.app.steps.detached.held()]


async def receipt() -> dict[str, int]:
    return {"number": 17}


async def slow_receipt() -> dict[str, int]:
    await asyncio.sleep(STEP_SECONDS)
    return await receipt()


async def nothing() -> None:
    logging.getLogger("jobs").warning("there is nothing to do")


async def items() -> str:
    await emit("half")
    return "whole"


async def undeclared():
    return object()


async def large() -> str:
    return "x" * OFFER_BYTES_MAX


async def declined() -> str:
    raise TerminalError("declined", code=402)


class Redacting(Interceptor):
    async def handler(self, ctx, call, proceed):
        await proceed()
        return {}


SHAPES = {
    "plain": (receipt, {}, 2),
    "no result": (nothing, {}, 2),
    "no JSON": (undeclared, {}, 2),
    "items": (items, {}, 2),
    "limit": (receipt, {"limit": Limit(1, "bank")}, 2),
    "time limits": (receipt, {"timeout": "1m", "deadline": "1h"}, 2),
    "single attempt": (receipt, {"retry": RetryPolicy(max_attempts=1)}, 2),
    "at most once": (receipt, {"at_most_once": True}, 3),
    "flask": (receipt, {"interceptors": [ApplicationContext(flask.Flask("shop"))]}, 2),
    "interceptor of handlers": (receipt, {"interceptors": [Redacting()]}, 3),
    "large": (large, {}, 3),
    "failure": (declined, {}, 3),
}


@pytest.mark.parametrize("has_codec", [False, True])
@pytest.mark.parametrize("shape", [each for each in SHAPES if each != "failure"])
def test_a_job_waits_for_this_many_commits(shape, has_codec):
    function, options, commits = SHAPES[shape]
    assert commits_in_a_row(*task_of(function, **options), Reversing() if has_codec else None) == commits


@pytest.mark.parametrize("has_codec", [False, True])
@pytest.mark.parametrize("shape", SHAPES)
def test_the_journal_and_the_result_are_the_same_without_an_offer(shape, has_codec):
    function, options, _ = SHAPES[shape]
    service, task = task_of(function, **options)

    async def story(rig):
        sent = await rig.client.send(task)
        outcome = await outcome_of(rig.client.attach(sent.id))
        await asyncio.sleep(1)
        assert leftovers(rig) == []
        return outcome, journal(rig, sent.id)[1:]

    codec = Reversing() if has_codec else None
    assert play(service, story, codec=codec) == play(service, story, offers=False, codec=codec)


@pytest.mark.slow
def test_the_interceptor_of_djangos_connections_costs_no_commit():
    from holdfast.django.connections import DatabaseConnections

    without_settings = {"__init__": lambda _: None, "step": Interceptor.step}
    interceptor = type("Connections", (DatabaseConnections,), without_settings)()
    assert commits_in_a_row(*task_of(receipt, interceptors=[interceptor])) == 2


def test_an_app_offers_nothing_to_a_node_that_has_not_announced_it():
    service, task = task_of(receipt)

    async def story(rig):
        await rig.client.call(task)
        await asyncio.sleep(1)
        return [each for each in rig.boundaries if each in (OFFER, CONFIRMATION, OUTPUT)]

    assert play(service, story) == [OFFER, CONFIRMATION]
    assert play(service, story, offers=False) == [OUTPUT]


def test_a_job_that_a_handler_awaits_saves_its_commit_too():
    service, task = task_of(receipt)

    @service.handler
    async def caller(ctx: Context) -> dict[str, int]:
        return await ctx.call(task)

    assert commits_in_a_row(service, caller) == 4


def offers_of(service: Service, handler: Any, *arguments: Any) -> tuple[Any, int]:
    """Return the outcome of a call, and the number of outputs that were offered for it."""

    async def story(rig):
        return await outcome_of(rig.client.call(handler, *arguments)), rig.boundaries.count(OFFER)

    return play(service, story)


def test_a_handler_offers_nothing_since_code_may_follow_its_step():
    service = Service("jobs")

    @service.handler
    async def doubled(ctx: Context) -> int:
        return 2 * (await ctx.run(receipt))["number"]

    assert offers_of(service, doubled) == (34, 0)


def test_a_job_that_works_for_a_saga_offers_nothing():
    service, task = task_of(receipt)

    @service.handler
    async def caller(ctx: Context) -> dict[str, int]:
        async with saga(ctx) as steps:
            steps.undo(nothing)
            return await ctx.call(task)

    assert offers_of(service, caller) == ({"number": 17}, 0)


@pytest.mark.parametrize(("sampler", "offers"), [(sampling.ALWAYS_ON, 0), (sampling.ALWAYS_OFF, 1)])
def test_a_job_whose_span_its_app_records_ends_there_first(monkeypatch, sampler, offers):
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider(sampler))
    assert offers_of(*task_of(receipt)) == ({"number": 17}, offers)


def test_an_output_above_the_nodes_limit_fails_the_job_as_without_an_offer():
    class Growing(JsonSerde[str]):
        sizes = cycle((10, 5_000))

        def serialize(self, value):
            return super().serialize("x" * next(self.sizes))

    async def text() -> str:
        return ""

    service, task = task_of(text, output_serde=Growing(str))

    async def story(rig):
        for served in rig.app._served.values():
            served.session.peer = replace(served.session.peer, frame_bytes_max=4_000)
        return await outcome_of(rig.client.call(task))

    assert play(service, story) == play(service, story, offers=False) == 413


def test_a_retried_job_has_its_own_result():
    runs = []

    async def flaky() -> int:
        runs.append(None)
        if len(runs) < 3:
            raise ConnectionError
        return len(runs)

    service, task = task_of(flaky, retry=RetryPolicy())
    assert play(service, lambda rig: rig.client.call(task)) == 3


def test_many_jobs_at_once_offer_no_more_outputs_than_a_lost_session_repeats():
    service, task = task_of(slow_receipt)

    async def story(rig):
        results = await asyncio.gather(*(rig.client.call(task) for _ in range(OFFERING_STREAMS_MAX + 1)))
        return results, rig.boundaries.count(OFFER)

    assert play(service, story) == ([{"number": 17}] * (OFFERING_STREAMS_MAX + 1), 0)


# ---------------------------------------------------------------- the output is written once


class Rows(pydantic.BaseModel):
    numbers: Iterable[int]


@pytest.fixture(params=["taken", "declined"])
def offer(request, monkeypatch) -> str:
    if request.param == "declined":
        monkeypatch.setattr(LeaderHost, "is_undisturbed", lambda host, invocation_id: False)
    return CONFIRMATION if request.param == "taken" else OUTPUT


def test_a_result_that_can_be_read_only_once_arrives_whole(offer):
    async def rows() -> Rows:
        return Rows(numbers=[1, 2, 3])

    service, task = task_of(rows)

    async def story(rig):
        result = await rig.client.call(task)
        await asyncio.sleep(1)
        assert {OFFER, offer} <= {*rig.boundaries}
        return list(result.numbers)

    assert play(service, story) == [1, 2, 3]


def test_a_codec_encodes_the_output_once_and_nothing_leaves_in_plain(offer):
    async def secret() -> str:
        return "card 4242"

    (service, task), codec, sent = task_of(secret), Reversing(), []

    async def story(rig):
        receive = rig._receive_in_node
        rig._receive_in_node = lambda session, flush: sent.append(flush) or receive(session, flush)
        result = await rig.client.call(task)
        await asyncio.sleep(1)
        assert {OFFER, offer} <= {*rig.boundaries}
        return result

    assert play(service, story, codec=codec) == "card 4242"
    assert codec.encoded.count(b'"card 4242"') == 2  # The step's result, and the output.
    assert b"card" not in b"".join(sent)
    assert b"drac" in b"".join(sent)


def test_a_codec_that_fails_on_the_offer_does_not_fail_the_job():
    class Flaky(Reversing):
        def encode(self, data):
            encoded = super().encode(data)
            if self.encoded.count(b'{"number":17}') == 2:
                raise ConnectionError
            return encoded

    service, task = task_of(receipt)

    async def story(rig):
        return await rig.client.call(task), OFFER in rig.boundaries

    assert play(service, story, codec=Flaky()) == ({"number": 17}, False)


LANGUAGE = ContextVar("language", default="en")


@pytest.mark.parametrize("fails", [False, True])
def test_a_serde_is_called_as_it_is_without_an_offer(fails):
    calls = []

    class Watched(JsonSerde[str]):
        def serialize(self, value):
            calls.append(LANGUAGE.get())
            if fails and len(calls) == 2:
                raise ValueError("used up")
            return super().serialize(value)

    async def greet() -> str:
        LANGUAGE.set("de")
        return "hallo"

    service, task = task_of(greet, output_serde=Watched(str))

    async def story(rig):
        calls.clear()
        return await outcome_of(rig.client.call(task)), list(calls)

    assert play(service, story) == play(service, story, offers=False)


# ---------------------------------------------------------------- stops


MOMENTS = [each / 2_000 + 0.0001 for each in range(round(2_000 * (STEP_SECONDS + 4 * SYNC_SECONDS)))]
"""Half a millisecond apart, from the job's start until well after its end."""


def stopped_at(stop: str, moment: float, *, offers: bool) -> tuple[Any, bool, int, int]:
    """Return the outcome, whether the stop reached the node before the result, and the runs of job and on_failure."""
    service, runs, failures = Service("jobs"), [], []

    @service.task
    async def failed(*, error: TerminalError) -> None:
        failures.append(error.code)

    @service.task(on_failure=failed, **{"deadline": moment + 0.001} if stop == "deadline" else {})
    async def job() -> dict[str, int]:
        runs.append(None)
        return await slow_receipt()

    @service.handler
    async def caller(ctx: Context) -> dict[str, int]:
        return await ctx.call(job)

    async def story(rig):
        sent = await rig.client.send(caller if stop.endswith("caller") else job)
        await asyncio.sleep(moment)
        is_early = "before PROPOSE_RUN_COMPLETION reaches the node" not in rig.boundaries
        if (command := {"cancel": Cancel, "kill": Kill, "pause": PauseInvocation}.get(stop.split()[0])) is not None:
            await rig._submit(command, sent.id)
        await asyncio.sleep(1)
        assert leftovers(rig) == []
        ids = [each.id for each in rig.invocations() if each.ended < math.inf]
        ended = [await outcome_of(rig.client.attach(each)) for each in sorted(ids, key=lambda each: each != sent.id)]
        return sorted(map(str, filter(None, ended))), is_early, len(runs), len(failures)

    return play(service, story, offers=offers)


@pytest.mark.parametrize("stop", ["cancel", "kill", "pause", "deadline", "cancel its caller", "kill its caller"])
@pytest.mark.sampled(5)
def test_a_stop_before_the_result_ends_as_without_an_offer_and_a_later_one_finds_the_job_completed(stop):
    seen = set()
    for moment in MOMENTS:
        outcome, plain = (stopped_at(stop, moment, offers=offers) for offers in (True, False))
        ended, is_early, runs, failures = outcome
        seen.add((is_early, *ended))
        if is_early or stop == "deadline":
            assert outcome == plain, moment
        else:
            assert (str({"number": 17}) in ended, runs, failures) == (True, 1, 0), moment
    assert len(seen) > 1


@pytest.mark.parametrize("frames", [10, 2 * FRAMES_AT_ONCE])
def test_a_result_counts_although_a_cancellation_overtakes_it_among_many_frames(frames):
    """The leader submits so many frames in parts, each when the one before is applied."""
    service, task = task_of(slow_receipt)
    proposal = "before PROPOSE_RUN_COMPLETION reaches the node"

    async def story(rig):
        send = AttemptStream.send

        def with_log_lines(stream, sent):
            is_result = any(HEADER.unpack_from(each)[0] == MessageType.PROPOSE_RUN_COMPLETION for each in sent)
            send(stream, [encode_frame(MessageType.LOG, b"")] * frames * is_result + sent)

        with mock.patch.object(AttemptStream, "send", with_log_lines):
            job = await rig.client.send(task)
            while proposal not in rig.boundaries:  # noqa: ASYNC110
                await asyncio.sleep(0.0005)
            await rig._submit(Cancel, job.id)
            return await outcome_of(rig.client.attach(job.id))

    assert play(service, story) == play(service, story, offers=False) == {"number": 17}


def test_a_job_that_is_about_to_be_killed_with_others_does_not_complete():
    service, task = task_of(slow_receipt)

    async def story(rig):
        sent = await rig.client.send(task)
        await asyncio.sleep(STEP_SECONDS / 2)
        rig._node.process.run(partial(rig._node.processors[0].freeze, [decode_invocation_id(sent.id)]))
        await asyncio.sleep(1)
        await rig.kill(sent.id)
        return await outcome_of(rig.client.attach(sent.id))

    assert play(service, story) == 409


# ---------------------------------------------------------------- lost confirmations


@pytest.mark.parametrize("drains", [False, True])
@pytest.mark.parametrize("lost", ["before its commit", "with its confirmation"])
def test_an_app_drops_the_result_of_a_job_whose_session_was_lost(lost, drains):
    runs = []

    async def job() -> int:
        runs.append(None)
        return len(runs)

    service, task = task_of(job)

    async def boundaries(rig):
        await rig.client.call(task)
        await asyncio.sleep(1)
        return rig.boundaries

    passed = play(service, boundaries)
    runs.clear()

    async def story(rig):
        rig.cut_at(passed.index(OFFER) + 1 if lost == "before its commit" else passed.index(CONFIRMATION))
        call = asyncio.ensure_future(rig.client.call(task))
        await rig.cut
        for served in rig.app._served.values():
            served.node.peer_is_draining = drains
        rig.app.cut_sessions()
        assert len(rig.app.steps.detached.held()) == 1
        await asyncio.sleep(SYNC_SECONDS / 2)
        rig.reconnect()
        result = await call
        await asyncio.sleep(1)
        return result, len(runs), leftovers(rig)

    assert play(service, story) == (1, 1, [])


def test_the_next_leader_lets_an_app_drop_a_result_whose_confirmation_was_lost():
    service, task = task_of(receipt)

    async def boundaries(rig):
        await rig.client.send(task)
        await asyncio.sleep(1)
        return rig.boundaries

    confirmation = play(service, boundaries).index(CONFIRMATION)

    async def story(rig):
        rig.cut_at(confirmation)
        await rig.client.send(task)
        await rig.cut
        await rig.lose(node=True, app=False, seconds=1)
        rig.reconnect()
        assert len(rig.app.steps.detached.held()) == 1
        await rig.client.call(task)
        await asyncio.sleep(1)
        return leftovers(rig)

    assert play(service, story) == []


late_log = logging.getLogger("jobs.late")
late_log.addFilter(InvocationFilter())
BACKGROUND: set[asyncio.Task[None]] = set()


async def log_late(seconds: float) -> None:
    try:
        await asyncio.gather(asyncio.sleep(seconds), asyncio.sleep(seconds))
    finally:
        late_log.warning("late")


async def background_task() -> None:
    BACKGROUND.add(asyncio.create_task(log_late(SYNC_SECONDS / 4)))


async def cancelled_helper() -> None:
    helper = asyncio.create_task(log_late(100))
    await asyncio.sleep(STEP_SECONDS)
    helper.cancel()


async def done_callback() -> None:
    asyncio.current_task().add_done_callback(lambda _: late_log.warning("late"))


async def callback_of_a_short_task() -> None:
    asyncio.create_task(receipt()).add_done_callback(lambda _: late_log.warning("late"))


async def task_of_a_callback() -> None:
    asyncio.get_running_loop().call_soon(lambda: BACKGROUND.add(asyncio.create_task(log_late(0))))


@pytest.mark.parametrize("options", [{}, {"timeout": "1m"}], ids=["plain", "guarded"])
@pytest.mark.parametrize(
    "function", [background_task, cancelled_helper, done_callback, callback_of_a_short_task, task_of_a_callback]
)
def test_the_lines_of_what_a_job_leaves_behind_are_stored(function, options):
    service, task = task_of(function, **options)

    async def story(rig):
        sent = await rig.client.send(task)
        await rig.client.attach(sent.id)
        rows = rig._node.processors[0].storage.scan(t.LOGS, t.sortable_id(decode_invocation_id(sent.id)))
        return [line.text for _, row in rows for line in LogLines.FromString(row.lines).lines]

    assert play(service, story) == play(service, story, offers=False) == ["late"]


def test_tasks_that_have_ended_or_belong_to_another_job_cost_no_commit():
    async def gather(leaves: bool) -> None:
        await asyncio.gather(receipt(), receipt())
        if leaves:
            BACKGROUND.add(asyncio.create_task(asyncio.sleep(50)))

    service, task = task_of(gather)

    async def story(rig):
        await rig.client.call(task, True)
        assert OFFER not in rig.boundaries
        await rig.client.call(task, False)
        assert OFFER in rig.boundaries

    play(service, story)


async def test_a_crowded_loop_is_not_searched_and_seldom_counted():
    search = TaskSearch(asyncio.get_running_loop())
    crowd = [asyncio.create_task(asyncio.sleep(50)) for _ in range(10 * TASKS_MAX)]
    assert search.may_find(None, besides=None)
    for task in crowd:
        task.cancel()
    await asyncio.wait(crowd)
    assert [search.may_find(None, besides=None) for _ in range(11)] == [True] * 10 + [False]
