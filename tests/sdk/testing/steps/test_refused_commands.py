"""An attempt whose frames the node refuses is retried only if that can repeat no step."""

from __future__ import annotations

import pytest

from holdfast import Context, Limit, RetryPolicy, Service, TerminalError
from holdfast._handler.steps.model.step import Step
from holdfast.testing import Engine
from holdfast_partition_processor.invoker.attempt import frame_reader
from holdfast_partition_processor.invoker.attempt.attempt_failure import MESSAGE_CHARACTERS_MAX, Failed
from holdfast_partition_processor.invoker.failures import refusals
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.cluster.release import FRAME_FORMATS
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto.journal.framing import MessageType, encode_frame
from tests.sdk.testing.gated_steps import Gate
from tests.sdk.testing.limit_tools import usage
from tests.sdk.testing.step_tools import issue_malformed_command, pass_time, row_of, step_records, submit
from tests.waiting import until

EACH_SECOND = RetryPolicy(initial_interval=1, factor=1, max_attempts=1_000)
UNKNOWN, NEW, MALFORMED = "a send to a missing service at format 7", "a command of format 8", "a malformed frame"


class Shop:
    """A service whose handlers send a receipt, which the node refuses for ``cause`` until `repair` is called."""

    def __init__(self, cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.service, self.mails, self.charges = Service("shop", retry=EACH_SECOND), Service("mails"), []
        self._cause, self._monkeypatch = cause, monkeypatch
        if cause != MALFORMED:
            monkeypatch.setitem(PartitionProcessor.__init__.__kwdefaults__, "format_min", c.PEER_FORMAT_MIN)
        if cause == UNKNOWN:  # The engine's catalog always has the newest format.
            monkeypatch.setattr(frame_reader, "STAND_INS_FORMAT", c.FORMAT_VERSION + 1)
        if cause == NEW:
            monkeypatch.setitem(FRAME_FORMATS, MessageType.ONE_WAY_CALL, c.FORMAT_VERSION)

        @self.mails.handler
        async def receipt(ctx: Context, text: str) -> None: ...

    def engine(self) -> Engine:
        return Engine([self.service, *([] if self._cause == UNKNOWN else [self.mails])], replay="never")

    def send_receipt(self, ctx: Context, text: str = "thanks") -> None:
        if self._cause == MALFORMED:
            issue_malformed_command()
        else:
            ctx.send_by_name("mails", "receipt", text)

    async def repair(self, engine: Engine) -> None:
        if self._cause == UNKNOWN:
            await engine.deploy([self.mails])
        self._monkeypatch.setitem(FRAME_FORMATS, MessageType.ONE_WAY_CALL, c.FIRST_FORMAT)
        self._cause = ""

    async def charge(self, what: str = "card") -> int:
        self.charges.append(what)
        return len(self.charges)


@pytest.fixture(params=[UNKNOWN, NEW, MALFORMED])
def shop(request, monkeypatch) -> Shop:
    return Shop(request.param, monkeypatch)


def assert_paused(engine: Engine, handle, attempts: int = 1) -> None:
    row = row_of(engine, handle.id)
    assert (row.status, row.attempt) == (Status.PAUSED, attempts)
    assert f"`holdfast invocations resume {handle.id}`" in row.last_failure.failure.message


@pytest.mark.parametrize("place", ["before", "after", "behind_a_large_send", "unawaited", "plain"])
async def test_an_attempt_with_a_step_pauses_wherever_the_command_is(shop, place) -> None:
    @shop.service.handler
    async def before(ctx: Context) -> None:
        charged = ctx.run(shop.charge)
        shop.send_receipt(ctx)
        await charged

    @shop.service.handler
    async def after(ctx: Context) -> None:
        shop.send_receipt(ctx)
        await ctx.run(shop.charge)

    @shop.service.handler
    async def behind_a_large_send(ctx: Context) -> None:
        shop.send_receipt(ctx, "x" * 3_000_000)
        await ctx.run(shop.charge)

    @shop.service.handler
    async def unawaited(ctx: Context) -> None:
        ctx.run(shop.charge).cancel()
        shop.send_receipt(ctx)

    @shop.service.handler
    def plain(ctx: Context) -> None:
        shop.send_receipt(ctx)
        ctx.run(shop.charge).result()

    async with shop.engine() as engine:
        handle = await engine.send(locals()[place])
        await engine.advance(60)
        assert_paused(engine, handle)
        executions = len(shop.charges)
        assert executions <= 1
        await shop.repair(engine)
        submit(engine, c.ResumeInvocation, handle.id)
        await handle.result()
        assert len(shop.charges) <= executions + 1


async def test_an_attempt_that_has_ended_with_all_results_stored_is_retried(shop) -> None:
    @shop.service.handler
    async def checkout(ctx: Context) -> int:
        charged = await ctx.run(shop.charge)
        shop.send_receipt(ctx)
        return charged

    async with shop.engine() as engine:
        handle = await engine.send(checkout)
        await engine.advance(10)
        row = row_of(engine, handle.id)
        assert (row.status, row.retry_count > 5) == (Status.BACKING_OFF, True)
        await shop.repair(engine)
        assert (await handle.result(), shop.charges) == (1, ["card"])


@pytest.mark.parametrize("attempts", [1, 2], ids=["of this attempt", "of an earlier attempt"])
async def test_an_attempt_pauses_if_it_ends_while_a_step_runs(shop, attempts) -> None:
    gate = Gate()

    @shop.service.handler
    async def checkout(ctx: Context) -> None:
        ctx.run(gate.waits)
        await ctx.sleep(30)
        shop.send_receipt(ctx)
        raise TerminalError("sold out")

    async with shop.engine() as engine:
        handle = await engine.send(checkout)
        await until(lambda: gate.started)
        await pass_time(engine, 1)
        if attempts == 2:
            await engine.crash("app")
        await pass_time(engine, 60)
        assert_paused(engine, handle, attempts)
        assert gate.started == attempts


async def test_a_policy_that_allows_no_retry_still_ends_the_invocation(shop) -> None:
    @shop.service.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="kill")
    async def checkout(ctx: Context) -> None:
        shop.send_receipt(ctx)
        await ctx.run(shop.charge)

    async with shop.engine() as engine:
        with pytest.raises(TerminalError, match="a step may have run"):
            await (await engine.send(checkout)).result()


async def test_a_first_attempt_does_not_wait_for_its_commands(monkeypatch) -> None:
    shop, gate = Shop(UNKNOWN, monkeypatch), Gate()

    @shop.service.handler
    async def checkout(ctx: Context) -> None:
        shop.send_receipt(ctx)
        await ctx.run(gate.waits)

    async with Engine([shop.service, shop.mails], replay="never") as engine:
        await engine.send(checkout)
        await until(lambda: gate.started)
        await pass_time(engine, 0)
        assert step_records(engine) == []  # A step that waits asks for its start, which the node records.
        gate.open.set()


@pytest.mark.parametrize("kind", ["waits", "blocks"])
async def test_a_refused_attempt_leaves_no_step_and_no_permit_behind(shop, kind) -> None:
    gate = Gate()

    @shop.service.handler(limit=Limit(2, "bank"))
    async def checkout(ctx: Context) -> None:
        charged = ctx.run(getattr(gate, kind))
        await ctx.sleep(1)
        shop.send_receipt(ctx)
        await charged

    async with shop.engine() as engine:
        handle = await engine.send(checkout)
        await until(lambda: gate.started)
        await pass_time(engine, 5)
        assert_paused(engine, handle)
        has_detached_steps = bool(engine._driver.app.steps.detached.held())
        assert row_of(engine, handle.id).may_have_detached_steps == has_detached_steps
        submit(engine, c.Kill, handle.id)
        await pass_time(engine, 1)
        await until(lambda: gate.stopped and usage(engine, "bank") == (0, 0))
        assert engine._driver.app.steps.detached.held() == []


@pytest.mark.parametrize("ending", ["cancel", "deadline"])
async def test_a_cleanup_waits_for_the_command_unless_the_node_gives_up(monkeypatch, ending) -> None:
    shop, waited, await_command = Shop(UNKNOWN, monkeypatch), set(), Step.await_command
    monkeypatch.setattr(Step, "await_command", lambda step, index: (waited.add(step.name), await_command(step, index)))

    @shop.service.handler(deadline=30 if ending == "deadline" else 86_400)
    async def checkout(ctx: Context) -> None:
        shop.send_receipt(ctx)
        try:
            await ctx.run(shop.charge)
        except TerminalError:
            await ctx.step(name="refund")(shop.charge, "refund")
            raise

    async with shop.engine() as engine:
        handle = await engine.send(checkout)
        await engine.advance(5)
        if ending == "cancel":
            submit(engine, c.Cancel, handle.id)
        await engine.advance(60)
        assert ("refund" in waited) == (ending == "cancel")
        assert row_of(engine, handle.id).status is (Status.PAUSED if ending == "cancel" else Status.COMPLETED)


def test_an_incomplete_frame_hides_the_end_of_the_attempt() -> None:
    end = encode_frame(MessageType.END, b"")
    assert (refusals.frame_types(end), refusals.frame_types(end + b"\x00")) == ([MessageType.END], [])


def test_a_long_failure_keeps_its_advice() -> None:
    failed = refusals.without_retry(Failed(c.Failure(400, "x" * MESSAGE_CHARACTERS_MAX)), bytes(24))
    assert "holdfast invocations resume" in failed.failure.message[:MESSAGE_CHARACTERS_MAX]
