"""In request-response mode, a leader is lost before it has stored the results of steps that have ended."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

from holdfast import Cancelled, Context, ObjectContext, RetryPolicy, Service, VirtualObject, asgi, emit
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.steps.process import sent_results
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL, encode_frame, split_frames
from holdfast_proto.journal.framing import MessageType as M
from tests.sdk.test_http_apps import Request, opening, post
from tests.waiting import until

shop = Service("shop")
cart = VirtualObject("cart")
effects: list[str] = []
CANCEL = encode_frame(M.SIGNAL, pb.Notification(signal_id=SIGNAL_CANCEL, void=pb.Void()).SerializeToString())
COMMANDS = (M.RUN, M.SLEEP)
REQUESTS_MAX = 10


def act(name: str) -> str:
    effects.append(name)
    return name


@shop.handler
async def order(ctx: Context) -> None:
    await ctx.run(act, "charge")
    try:
        await ctx.sleep(100)
    except Cancelled:
        await ctx.run(act, "refund")
        raise


@shop.handler
async def clean_up(ctx: Context) -> None:
    try:
        pass
    finally:
        await ctx.run(act, "release")
        await ctx.run(act, "notify")


@shop.handler
async def pay(ctx: Context) -> None:
    await ctx.run(act, "charge")


@shop.handler
async def pay_twice(ctx: Context) -> None:
    await asyncio.gather(ctx.run(act, "charge"), ctx.run(act, "charge"))


def speak() -> None:
    emit(act("word"))


@shop.handler
async def chat(ctx: Context) -> None:
    await ctx.run(speak)


@cart.handler
async def check_out(ctx: ObjectContext) -> None:
    await ctx.run(act, "charge")
    await ctx.run(act, "ship")


class Run:
    """Stands in for the nodes: it has one invocation's journal, and sends it with each request."""

    def __init__(self, app: asgi.Application, path: str, invocation_id: str = "inv_1") -> None:
        self._app, self._path, self._id = app, path, invocation_id
        self.journal: list[bytes] = []
        self.last_response = b""

    async def request(self, *, stores: tuple[int, ...], **fields: Any) -> list[int]:
        """Record only the response's frames of these types, and return the types of all."""
        key = "a" if self._path.startswith("cart") else ""
        head = opening(key, 1 + len(self.journal), invocation_id=self._id, request_response=True, **fields)
        response = await post(self._app, f"/invoke/{self._path}", [head + b"".join(self.journal)])
        self.last_response, frames = response.body, list(split_frames(response.body))
        for code, _, body in frames:
            if code in stores:
                self.journal.append(_completion(body) if code == M.PROPOSE_RUN_COMPLETION else encode_frame(code, body))
        return [code for code, _, _ in frames]

    async def lose_response(self, stores: tuple[int, ...] = COMMANDS) -> None:
        codes = await self.request(stores=stores)
        assert (M.PROPOSE_RUN_COMPLETION in codes, codes[-1]) == (True, M.SUSPENSION)

    async def finish(self, **fields: Any) -> None:
        for _ in range(REQUESTS_MAX):
            if M.END in await self.request(stores=(*COMMANDS, M.PROPOSE_RUN_COMPLETION), **fields):
                return
        raise AssertionError("the invocation does not end")


def _completion(proposal: bytes) -> bytes:
    result = pb.ProposeRunCompletionMessage.FromString(proposal)
    notification = pb.Notification(completion_id=result.result_completion_id, value=pb.Value(content=result.value))
    return encode_frame(M.RUN_COMPLETION, notification.SerializeToString())


@pytest.fixture
async def app(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[asgi.Application]:
    monkeypatch.setattr("holdfast._handler.steps.process.execution.LAG_SECONDS", 600)
    effects.clear()
    application = asgi.app([shop, cart], log_level=None)
    yield application
    await application.close()


@pytest.mark.parametrize("losses", [1, 2])
@pytest.mark.parametrize("stores", [COMMANDS, ()], ids=["the result", "the command too"])
async def test_a_cancelled_handler_gets_the_success_that_was_lost(app, stores, losses) -> None:
    run = Run(app, "shop/order")
    await run.lose_response(stores)
    run.journal.append(CANCEL)
    for _ in range(losses - 1):
        await run.lose_response(stores)
    await run.finish()
    assert effects == ["charge", "refund"]


async def test_a_spared_cleanup_does_not_run_again(app) -> None:
    run = Run(app, "shop/clean_up")
    await run.lose_response()
    run.journal.append(CANCEL)
    await run.finish()
    assert effects == ["release", "notify"]


@pytest.mark.parametrize(("stores", "executions"), [(COMMANDS, 1), ((), 2)])
async def test_a_step_runs_again_only_if_its_command_was_lost_too(app, stores, executions) -> None:
    run = Run(app, "shop/pay")
    await run.lose_response(stores)
    await run.finish()
    assert effects == ["charge"] * executions


async def test_all_results_of_a_response_are_kept(app) -> None:
    run = Run(app, "shop/pay_twice")
    await run.lose_response()
    await run.finish()
    assert effects == ["charge", "charge"]


async def test_the_items_of_a_step_are_sent_again_with_its_result(app) -> None:
    run = Run(app, "shop/chat")
    await run.lose_response()
    await run.lose_response()
    assert (effects, run.last_response.count(b'"word"')) == (["word"], 1)


async def test_a_result_is_not_given_to_an_unrecorded_step_that_may_depend_on_state(app) -> None:
    run = Run(app, "cart/check_out")
    await run.lose_response(())
    run.journal.append(CANCEL)
    assert (await run.request(stores=())).count(M.PROPOSE_RUN_COMPLETION) == 1  # that of the cancellation's wait


@pytest.mark.parametrize(
    "other_run", [{"resets": [ep.ResetPoint(commands=2)]}, {"created_at_ms": 7}, {"history_start_ms": 7}]
)
async def test_another_run_with_the_same_id_executes_its_step(app, other_run) -> None:
    run = Run(app, "shop/pay")
    await run.lose_response()
    await run.finish(**other_run)
    assert effects == ["charge", "charge"]


async def test_the_oldest_results_make_room_and_recorded_ones_take_none(app, monkeypatch) -> None:
    monkeypatch.setattr(sent_results, "KEPT_BYTES_MAX", 2 * sent_results.OVERHEAD_BYTES + 100)
    oldest, older, recorded, newest = (Run(app, "shop/pay", f"inv_{number}") for number in range(4))
    await oldest.lose_response()
    await older.lose_response()
    await recorded.finish()
    await newest.lose_response()
    effects.clear()
    await older.finish()
    await newest.finish()
    assert effects == []
    await oldest.finish()
    assert effects == ["charge"]


@pytest.mark.parametrize("kind", ["async def", "def with a timeout"])
async def test_a_step_that_returns_just_as_its_request_is_lost_keeps_its_success(kind, monkeypatch) -> None:
    monkeypatch.setattr("holdfast._handler.steps.process.execution.LAG_SECONDS", 600)
    bank, loop, release, in_thread = Service("bank"), asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    has_begun, has_ended, on_loop = threading.Event(), threading.Event(), WorkerThreads.on_loop
    monkeypatch.setattr(WorkerThreads, "on_loop", lambda pool, callback: (on_loop(pool, callback), has_ended.set()))

    async def charge() -> None:
        has_begun.set()
        await release.wait()
        act("charge")
        lost.task.cancel()

    def charge_in_thread() -> None:
        has_begun.set()
        in_thread.wait(60)
        act("charge")

    def lose_as_the_thread_ends() -> None:
        loop.call_soon(lost.task.cancel)
        in_thread.set()
        assert has_ended.wait(60)  # The loop learns of the thread's end in its next pass, too.

    @bank.handler
    async def sell(ctx: Context) -> None:
        await ctx.step(name="charge", **options)(function)

    effects.clear()
    function, options = (charge, {}) if kind == "async def" else (charge_in_thread, {"timeout": 60})
    app = asgi.app([bank], log_level=None)
    lost = Request(app, "/invoke/bank/sell", [opening("", request_response=True)])
    await until(lambda: has_begun.is_set() and M.RUN in [code for code, _, _ in split_frames(lost.body)])
    loop.call_soon(release.set if kind == "async def" else lose_as_the_thread_ends)
    await until(lost.task.done)
    run = Run(app, "bank/sell")
    run.journal += [*(encode_frame(code, body) for code, _, body in split_frames(lost.body) if code == M.RUN), CANCEL]
    codes = await run.request(stores=())
    await app.close()
    assert (effects, codes.count(M.PROPOSE_RUN_COMPLETION)) == (["charge"], 2)  # with that of the cancellation's wait


@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("goes_on", [False, True])
async def test_a_step_that_awaits_a_thread_as_its_request_is_lost_may_return_but_begins_nothing(goes_on) -> None:
    bank, is_asked, answers, has_ended = Service("bank"), threading.Event(), threading.Event(), asyncio.Event()

    def charge() -> None:
        is_asked.set()
        answers.wait(60)
        act("charge")

    async def step() -> None:
        asyncio.current_task().add_done_callback(lambda _: has_ended.set())
        await asyncio.gather(asyncio.to_thread(charge))
        if goes_on:
            await asyncio.to_thread(act, "mail")

    @bank.handler
    async def sell(ctx: Context) -> None:
        await ctx.run(step)

    app = asgi.app([bank], log_level=None)
    lost = Request(app, "/invoke/bank/sell", [opening("", request_response=True)])
    await until(lambda: is_asked.is_set() and M.RUN in [code for code, _, _ in split_frames(lost.body)])
    lost.task.cancel()
    await until(lost.task.done)
    answers.set()
    await until(has_ended.is_set)
    run = Run(app, "bank/sell")
    run.journal += [encode_frame(code, body) for code, _, body in split_frames(lost.body) if code == M.RUN]
    await run.finish()
    await app.close()
    assert effects == (["charge", "charge", "mail"] if goes_on else ["charge"])


@pytest.mark.parametrize(("is_elsewhere", "refunds", "warnings"), [(False, ["refund"], 0), (True, [], 1)])
async def test_a_process_that_lacks_the_outcome_of_a_cancelled_step_says_so(
    app, is_elsewhere, refunds, warnings, caplog
) -> None:
    other, run = asgi.app([shop], log_level=None), Run(app, "shop/order")
    await run.lose_response()
    continued = Run(other if is_elsewhere else app, "shop/order")
    continued.journal += [*run.journal, CANCEL]
    await continued.lose_response()  # This records the cancellation's wait, so that the next request only replays it.
    await continued.finish()
    await other.close()
    assert (effects, caplog.text.count("its outcome is lost")) == (["charge", *refunds], warnings)


async def test_a_cancelled_step_that_is_known_to_have_failed_has_lost_no_outcome(app, caplog) -> None:
    other, run = asgi.app([shop], log_level=None), Run(app, "shop/order")
    await run.lose_response()
    continued = Run(other, "shop/order")
    continued.journal += [*run.journal, CANCEL]
    await continued.finish(failed_steps=[ep.StepReport(step=1, failures=1)])
    await other.close()
    assert "its outcome is lost" not in caplog.text


@pytest.mark.usefixtures("app")
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_last_attempt_that_times_out_says_that_its_thread_may_still_succeed(is_async, caplog) -> None:
    bank, is_asked, answers, numbers = Service("bank"), threading.Event(), threading.Event(), itertools.count()

    def charge() -> None:
        is_asked.set()
        answers.wait(60)

    @bank.handler
    async def sell(ctx: Context) -> None:
        step = ctx.step(timeout=0.05, retry=RetryPolicy(max_attempts=1))
        await (step(asyncio.to_thread, charge) if is_async else step(charge))

    app = asgi.app([bank], log_level=None)
    try:
        while not is_asked.is_set():  # On a loaded machine, the timeout may pass before the thread has begun.
            await Run(app, "bank/sell", f"inv_{next(numbers)}").request(stores=())
        assert "can't learn of its success" in caplog.text
    finally:
        answers.set()
        await app.close()
