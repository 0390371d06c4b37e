"""Inside a step, random values belong to that step, and are equal in each of its executions.

A second engine stands for a cluster that was restored to before the work began."""

from __future__ import annotations

import asyncio
from collections import defaultdict

import pytest

from holdfast import Context, IngressError, Interceptor, Service, TerminalError, saga
from holdfast._handler.journal import journal
from holdfast.testing import Engine, HandlerFailed
from holdfast_proto.protocol_pb2 import IssuedAt


def service_of(function, **options):
    service = Service("shop")
    return service, service.handler(name="order", **options)(function)


class Provider:
    """Notes the values that each piece of work has used, and loses its first answer for each."""

    def __init__(self) -> None:
        self.seen = defaultdict(list)

    def __call__(self, work, *values) -> None:
        self.seen[work].append(values)
        if len(self.seen[work]) == 1:
            raise TimeoutError("the answer was lost")

    def assert_each_has_its_own(self, count: int) -> None:
        assert [len(set(each)) for each in self.seen.values()] == [1] * count
        values = [value for each in self.seen.values() for value in each[0]]
        assert len(set(values)) == len(values)


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_each_execution_of_a_step_draws_the_same_values_and_no_other_code_does(replay):
    provider, own = Provider(), set()

    async def order(ctx: Context, months_done: int = 0) -> None:
        handed = ctx.random

        async def in_a_task(month) -> None:
            await asyncio.create_task(asyncio.to_thread(lambda: provider(("task", month), ctx.uuid())))

        for month in range(months_done, months_done + 2):
            await ctx.run(lambda month=month: provider(month, ctx.uuid(), ctx.random.random(), ctx.uuid()))
            await ctx.run(lambda month=month: provider(("handed", month), handed.random(), handed.getrandbits(64)))
            await ctx.run(in_a_task, month)
            own.add(ctx.uuid())
        if not months_done:
            await ctx.checkpoint(2)

    service, handler = service_of(order)
    async with Engine([service], replay=replay) as engine:
        await engine.call(handler)
    provider.assert_each_has_its_own(12)
    assert len(own) == 4
    assert not own & {value for each in provider.seen.values() for value in each[0]}


async def test_a_def_handler_and_an_interceptor_that_repeats_the_step():
    provider = Provider()

    class Repeating(Interceptor):
        async def step(self, step, proceed):
            try:
                return await proceed()
            except TimeoutError:
                return await proceed()

    def order(ctx: Context) -> None:
        for month in range(2):
            ctx.run(lambda month=month: provider(month, ctx.uuid())).result()

    service, handler = service_of(order)
    async with Engine([service], interceptors=[Repeating()]) as engine:
        await engine.call(handler)
    provider.assert_each_has_its_own(2)


async def test_tasks_that_proceed_in_another_order_after_a_restore_keep_their_references():
    provider = Provider()

    async def order(ctx: Context) -> None:
        async def pay(item: str) -> None:
            await ctx.sleep(delays[item])
            await ctx.run(lambda: provider(item, ctx.uuid()))

        await asyncio.gather(pay("tea"), pay("cup"))

    service, handler = service_of(order)
    for delays in ({"tea": 1, "cup": 100}, {"tea": 100, "cup": 1}):  # noqa: B007
        async with Engine([service]) as engine:
            await engine.call(handler, idempotency_key="o-1")
    provider.assert_each_has_its_own(2)


async def test_a_step_that_has_begun_keeps_its_reference_when_new_code_runs_it_in_another_task():
    references, is_down = [], True

    def version(other_tasks: int):
        async def order(ctx: Context) -> None:
            def charge() -> None:
                references.append(ctx.uuid())
                if is_down:
                    raise TimeoutError

            async def pay() -> None:
                await ctx.run(charge)

            await asyncio.gather(*[asyncio.sleep(0) for _ in range(other_tasks)], pay())

        return service_of(order)

    service, handler = version(0)
    async with Engine([service]) as engine:
        run = await engine.send(handler)
        await engine.settle()
        is_down = False
        await engine.deploy([version(1)[0]], take_over=True)
        await run.result()
    assert len(references) > 1 == len(set(references))


async def test_a_step_of_one_item_keeps_its_reference_in_another_batch_and_a_step_of_several_has_none():
    provider = Provider()

    async def order(ctx: Context, items: list[str]) -> None:
        for index, item in enumerate(items):
            await ctx.run(lambda item, _: provider(item, ctx.uuid()), item, ctx.uuid(item=index))
        if "all" in items:
            await ctx.run(lambda _: str(ctx.uuid()), [ctx.uuid(item=index) for index in range(len(items))])

    service, handler = service_of(order, batch=2, max_wait=1)

    async def send(*items: str) -> None:
        async with Engine([service]) as engine:
            for each in [await engine.send(handler, item, idempotency_key=item) for item in items]:
                await each.result()

    await send("a", "b", "c")
    await send("c", "a", "b")
    provider.assert_each_has_its_own(3)
    with pytest.raises(HandlerFailed, match="index of an item"):
        await send("a", "all")


async def test_an_invocation_of_the_previous_release_still_takes_the_handlers_values(monkeypatch):
    async def order(ctx: Context, in_step: bool) -> str:
        await ctx.sleep(1)
        return await ctx.run(lambda: str(ctx.uuid())) if in_step else str(ctx.uuid())

    monkeypatch.setattr(journal, "RULES_FIELD", IssuedAt(rules=2).SerializeToString())
    service, handler = service_of(order)
    drawn = set()
    for in_step in (True, False):
        async with Engine([service]) as engine:
            drawn.add(await engine.call(handler, in_step, idempotency_key="o-1"))
    assert len(drawn) == 1


# ---------------------------------------------------------------- resets


class Ledger:
    """Ignores a reference that it has seen. Shipping fails until it is repaired."""

    def __init__(self) -> None:
        self.done: dict[object, str] = {}
        self.is_broken = True

    def step(self, ctx: Context, what: str):
        def act() -> None:
            self.done.setdefault(ctx.uuid(), what)
            if what == "ship" and self.is_broken:
                raise TerminalError("a bug")

        return act

    @property
    def work(self) -> str:
        return " ".join(self.done.values())


async def reset_after_failures(order, ledger, failures=1, refusal=None, **options) -> None:
    service, handler = service_of(order)
    async with Engine([service]) as engine:
        run = await engine.send(handler)
        for left in reversed(range(failures)):
            with pytest.raises(TerminalError):
                await run.result()
            ledger.is_broken = bool(left)
            if refusal:
                with pytest.raises(IngressError, match=refusal):
                    await run.reset(**options)
            await run.reset(force=bool(refusal), **options)
        await run.result()


@pytest.mark.parametrize("sleeps_first", [False, True])
async def test_a_reset_needs_no_force_and_renews_only_undone_steps_and_their_undos(sleeps_first):
    ledger = Ledger()

    async def order(ctx: Context) -> None:
        if sleeps_first:  # The reset then keeps a command, and the invocation its seed.
            await ctx.sleep(1)
        async with saga(ctx) as steps:
            steps.undo(ledger.step(ctx, "refund"))
            await ctx.run(ledger.step(ctx, "charge"))
            await ctx.run(ledger.step(ctx, "ship"))

    await reset_after_failures(order, ledger, failures=2)
    assert ledger.work == "charge ship refund charge refund charge"


async def test_steps_without_an_undo_keep_their_references():
    ledger = Ledger()

    async def order(ctx: Context) -> None:
        async def notify() -> None:
            await ctx.run(ledger.step(ctx, "mail"))

        await ctx.run(ledger.step(ctx, "audit"))
        async with saga(ctx) as steps:
            steps.undo(ledger.step(ctx, "refund"))
            await ctx.run(ledger.step(ctx, "charge"))
            await asyncio.create_task(notify())
            await ctx.run(ledger.step(ctx, "ship"))

    await reset_after_failures(order, ledger, refusal="keeps its reference", from_step="1")
    assert ledger.work == "audit charge mail ship refund charge"


async def late_undo(ctx, steps, ledger):
    await ctx.run(ledger.step(ctx, "charge"))
    steps.undo(ledger.step(ctx, "refund"))


async def undo_before_another_step(ctx, steps, ledger):
    steps.undo(ledger.step(ctx, "refund"))
    await ctx.run(lambda: None)
    await ctx.run(ledger.step(ctx, "charge"))


@pytest.mark.parametrize("pay", [late_undo, undo_before_another_step])
async def test_a_step_that_an_undo_may_belong_to_is_renewed_but_only_with_force(pay):
    ledger = Ledger()

    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            await pay(ctx, steps, ledger)
            await ctx.run(ledger.step(ctx, "ship"))

    await reset_after_failures(order, ledger, refusal="done twice")
    assert ledger.work.count("charge") == 2


async def test_a_reset_that_follows_no_undo_keeps_all_references():
    ledger = Ledger()

    async def order(ctx: Context) -> None:
        await ctx.run(ledger.step(ctx, "charge"))
        await ctx.run(ledger.step(ctx, "ship"))

    service, handler = service_of(order)
    async with Engine([service]) as engine:
        run = await engine.send(handler)
        with pytest.raises(TerminalError):
            await run.result()
        ledger.is_broken = False
        await run.reset(from_step="1", force=True)
        await run.result()
    assert ledger.work == "charge ship"


async def test_a_reset_decides_like_the_previous_release_while_that_may_be_a_peer(monkeypatch):
    monkeypatch.setattr("holdfast_partition_processor.machine.reset.aftermath.STEP_REFERENCES_FORMAT", 1_000)
    ledger = Ledger()

    async def order(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(ledger.step(ctx, "refund"))
            await ctx.run(ledger.step(ctx, "charge"))
            await ctx.run(ledger.step(ctx, "ship"))

    await reset_after_failures(order, ledger, refusal="shares no ctx.uuid")
    assert ledger.work.count("charge") == 2
