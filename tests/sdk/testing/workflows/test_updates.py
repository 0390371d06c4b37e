"""Updates: the run applies each once and answers it, or its caller learns that it did not."""

import asyncio
import contextlib
import os
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast import (
    Context,
    DefinitionError,
    HandlerCall,
    IngressError,
    Interceptor,
    Proceed,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast.testing import Engine
from holdfast_partition_processor.machine.invocation import waiting_updates
from holdfast_proto import ingress_pb2


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)
    is_closed: bool = False


class Shop:
    """A workflow with the usual updates, around the main handler of a test."""

    def __init__(self, main: Callable[..., Any], items_max: int = 3, **options: Any) -> None:
        self.workflow = workflow = Workflow("shop", **options)
        self.run = workflow.main(name="run")(main)
        self.charged: list[str] = []

        @workflow.update
        def add(ctx: WorkflowContext, cart: Cart, item: str) -> int:
            if item == "bug":
                raise KeyError(item)
            cart.items.append(item)
            return len(cart.items)

        @add.validator
        def check(cart: Cart, item: str) -> bool:
            if len(cart.items) >= items_max:
                raise ValueError("the cart is full")
            return item != "knife"

        @workflow.update
        def close(ctx: WorkflowContext, cart: Cart) -> None:
            cart.is_closed = True

        def charge(item: str) -> None:
            self.charged.append(item)

        async def buy_async(ctx: WorkflowContext, cart: Cart, item: str) -> int:
            await ctx.run(charge, item)
            await ctx.sleep("1h")
            cart.items.append(item)
            return len(cart.items)

        def buy_blocking(ctx: WorkflowContext, cart: Cart, item: str) -> int:
            ctx.run(charge, item).result()
            ctx.sleep("1h").result()
            cart.items.append(item)
            return len(cart.items)

        self.add, self.close = add, close
        self.buy = workflow.update(name="buy")(buy_async if self.run.definition.is_async else buy_blocking)


async def until_closed(ctx: WorkflowContext, first: str = "") -> list[str]:
    cart = Cart([first] if first else [])
    await ctx.handle_updates(cart, until=lambda: cart.is_closed)
    return cart.items


def until_closed_blocking(ctx: WorkflowContext, first: str = "") -> list[str]:
    cart = Cart([first] if first else [])
    ctx.handle_updates(cart, until=lambda: cart.is_closed).result()
    return cart.items


async def beside_signal(ctx: WorkflowContext) -> list[str]:
    cart = Cart()
    ctx.handle_updates(cart).done()
    await ctx.signal("end", bool)
    return cart.items


def beside_signal_blocking(ctx: WorkflowContext) -> list[str]:
    cart = Cart()
    ctx.handle_updates(cart).done()
    ctx.signal("end", bool).result()
    return cart.items


async def deaf(ctx: WorkflowContext) -> None:
    if await ctx.signal("fail", bool):
        raise TerminalError("out of stock")


both_kinds = pytest.mark.parametrize("main", [until_closed, until_closed_blocking])
both_beside = pytest.mark.parametrize("main", [beside_signal, beside_signal_blocking])


async def failure_of(call: Any) -> tuple[int, str]:
    with pytest.raises(TerminalError) as raised:
        await call
    return raised.value.code, raised.value.message


@both_kinds
async def test_updates_change_the_variables_of_the_run_across_crashes(main: Any) -> None:
    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        assert await engine.call(shop.add["k"], "tea") == 1
        await engine.crash("app")
        assert await engine.call(shop.buy["k"], "pot") == 2
        await engine.crash("node")
        await engine.call(shop.close["k"])
        assert await started.result() == ["tea", "pot"]
        assert shop.charged == ["pot"]


@both_kinds
async def test_bad_updates_fail_alone(main: Any) -> None:
    shop = Shop(main, items_max=1)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        assert (await failure_of(engine.call(shop.add["k"], "knife")))[0] == 400
        assert await failure_of(engine.call(shop.add["k"], "bug")) == (500, "KeyError: 'bug'")
        assert (await failure_of(engine.call_by_name("shop", "add", {"a": 1}, key="k")))[0] == 400
        with pytest.raises(IngressError, match="did you mean 'add'"):
            await engine.call_by_name("shop", "ad", "tea", key="k")
        assert await engine.call(shop.add["k"], "tea") == 1
        assert await failure_of(engine.call(shop.add["k"], "pot")) == (400, "the cart is full")
        await engine.crash("app")
        await engine.call(shop.close["k"])
        assert await started.result() == ["tea"]


@pytest.mark.parametrize(("before", "after", "items"), [(1, 9, ["a", "c"]), (2, 0, ["a", "b"])])
async def test_a_changed_validator_judges_only_new_updates(before: int, after: int, items: list[str]) -> None:
    shop = Shop(until_closed, items_max=before)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        for item in "abc":
            if item == "c":
                await engine.deploy([Shop(until_closed, items_max=after).workflow], take_over=True)
            with contextlib.suppress(TerminalError):
                await engine.call(shop.add["k"], item)
        await engine.call(shop.close["k"])
        assert await started.result() == items


async def test_a_run_on_an_earlier_version_refuses_an_update_that_it_lacks() -> None:
    old, new = Shop(until_closed), Shop(until_closed)

    @new.workflow.update
    def empty(ctx: WorkflowContext, cart: Cart) -> None:
        cart.items.clear()

    async with Engine([old.workflow]) as engine:
        await engine.call(old.add["k"].or_start(old.run), "tea")
        await engine.deploy([new.workflow])
        assert (await failure_of(engine.call(empty["k"])))[0] == 404
        assert await engine.call(old.add["k"], "pot") == 2


@both_kinds
async def test_an_update_behind_the_last_one_is_not_applied(main: Any) -> None:
    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        await engine.send(shop.buy["k"], "pot")
        await engine.send(shop.close["k"])
        late = await engine.send(shop.add["k"], "tea")
        assert await started.result() == ["pot"]
        assert (await failure_of(late.result()))[0] == 409
        assert await failure_of(engine.call(shop.add["k"], "cup")) == (409, "the run of shop/k has ended")


@pytest.mark.parametrize("end", ["result", "failure", "cancellation", "deadline", "cancellation before the start"])
async def test_every_end_of_a_run_fails_its_unanswered_updates(end: str) -> None:
    shop = Shop(deaf, deadline="1d")
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"], delay="1h" if "before" in end else 0)
        waiting = [await engine.send(shop.add["k"], item) for item in "ab"]
        if end in ("result", "failure"):
            await engine.signal(shop.run["k"], "fail", end == "failure")
        elif end != "deadline":
            await engine.cancel(started.id)
        for update in waiting:
            code, message = await failure_of(update.result(timeout=None))
            assert (code, "has ended without answering" in message) == (409, True)


async def test_an_idempotency_key_applies_an_update_once_and_stays_free_until_a_run_receives_it() -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow]) as engine:
        assert (await failure_of(engine.call(shop.add["k"], "tea", idempotency_key="1")))[0] == 404
        started = await engine.send(shop.run["k"])
        assert [await engine.call(shop.add["k"], "tea", idempotency_key="1") for _ in range(2)] == [1, 1]
        await engine.call(shop.close["k"])
        assert await started.result() == ["tea"]
        assert await engine.call(shop.add["k"], "tea", idempotency_key="1") == 1


@pytest.fixture(params=[1, 1_000], ids=["in a table", "in the row"])
def listed_anywhere(request, monkeypatch) -> None:
    monkeypatch.setattr(waiting_updates, "IN_ROW_MAX", request.param)


async def test_any_number_of_updates_wait_and_are_applied_in_order() -> None:
    shop, items = Shop(until_closed, items_max=2_000), [str(each) for each in range(1_050)]
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"], delay="1h")
        waiting = [await engine.send(shop.add["k"], item) for item in items]
        await engine.send(shop.close["k"])
        assert await started.result(timeout=None) == items
        assert [await update.result() for update in waiting] == list(range(1, 1_051))


@pytest.mark.usefixtures("listed_anywhere")
async def test_the_end_of_a_run_fails_all_updates_that_wait() -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"], delay="1h")
        await engine.send(shop.close["k"])
        late = [await engine.send(shop.add["k"], item) for item in "abc"]
        assert await started.result(timeout=None) == []
        assert [(await failure_of(update.result()))[0] for update in late] == [409] * 3


@pytest.mark.usefixtures("listed_anywhere")
async def test_a_checkpoint_keeps_unanswered_updates_and_repeats_no_answered_one() -> None:
    async def main(ctx: WorkflowContext, items: list[str]) -> list[str]:
        cart = Cart(list(items))
        await ctx.handle_updates(cart, until=lambda: cart.is_closed or cart.items != items)
        return cart.items if cart.is_closed else await ctx.checkpoint(cart.items)

    shop = Shop(main, items_max=9)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"], [], delay="1h")
        sent = [await engine.send(shop.add["k"] if item != "b" else shop.buy["k"], item) for item in "abcd"]
        await engine.send(shop.close["k"])
        assert await started.result(timeout=None) == list("abcd")
        assert [await update.result() for update in sent] == [1, 2, 3, 4]


async def test_a_checkpoint_that_could_interrupt_an_update_is_refused() -> None:
    async def main(ctx: WorkflowContext) -> None:
        ctx.handle_updates(Cart()).done()
        await ctx.checkpoint()

    shop = Shop(main, on_max_attempts="fail")
    async with Engine([shop.workflow]) as engine:
        assert "could interrupt an update" in (await failure_of(engine.call(shop.run["k"])))[1]


@both_beside
async def test_updates_are_applied_while_the_run_waits_and_its_end_waits_for_the_current_one(main: Any) -> None:
    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        assert await engine.call(shop.add["k"], "tea") == 1
        buying, late = await engine.send(shop.buy["k"], "pot"), await engine.send(shop.add["k"], "cup")
        await engine.signal(shop.run["k"], "end", True)
        assert await buying.result(timeout=None) == 2
        assert await started.result() == ["tea", "pot"]
        assert (await failure_of(late.result()))[0] == 409


@pytest.mark.parametrize("how", ["option", "asyncio"])
async def test_a_timeout_does_not_interrupt_an_update(how: str) -> None:
    async def main(ctx: WorkflowContext) -> int:
        cart = Cart()
        if how == "option":
            assert await ctx.handle_updates(cart, timeout=60) is False
        else:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(ctx.handle_updates(cart), 60)
        return len(cart.items)

    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        buying, late = await engine.send(shop.buy["k"], "pot"), await engine.send(shop.add["k"], "cup")
        assert (await started.result(timeout=None), await buying.result()) == (1, 1)
        assert (await failure_of(late.result()))[0] == 409


@pytest.mark.parametrize("main", [until_closed, until_closed_blocking, beside_signal, beside_signal_blocking])
async def test_a_cancellation_of_the_run_interrupts_its_update(main: Any) -> None:
    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        buying = await engine.send(shop.buy["k"], "pot")
        await engine.settle()
        await engine.cancel(started.id)
        with pytest.raises(TerminalError, match=r"^cancelled$"):
            await started.result()
        assert (await failure_of(buying.result()))[0] == 409


async def test_until_sees_what_the_run_itself_changes() -> None:
    async def main(ctx: WorkflowContext) -> bool:
        cart = Cart()
        handling = ctx.handle_updates(cart, until=lambda: cart.is_closed)
        await ctx.sleep(60)
        cart.is_closed = True
        return await handling

    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        assert await engine.call(shop.run["k"]) is True


async def test_an_update_that_the_run_has_received_cannot_be_withdrawn() -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow]) as engine:
        await engine.send(shop.run["k"])
        buying, delayed = await engine.send(shop.buy["k"], "pot"), await engine.send(shop.add["k"], "a", delay="2h")
        kept = await engine.send(shop.add["k"], "b", delay="3h")
        with pytest.raises(IngressError, match="can't be cancelled"):
            await engine.cancel(buying.id)
        with pytest.raises(IngressError, match="takes no deadline"):
            await engine.call(shop.add["k"], "tea", deadline=5)
        await engine.cancel(delayed.id)
        assert (await buying.result(timeout=None), await kept.result(timeout=None)) == (1, 2)


async def test_racing_updates_start_one_run() -> None:
    shop = Shop(until_closed, items_max=9)
    async with Engine([shop.workflow]) as engine:
        counts = await asyncio.gather(*(engine.call(shop.add["k"].or_start(shop.run, f"{n}!"), n) for n in "abc"))
        assert counts == [2, 3, 4]
        await engine.call(shop.close["k"])
        assert await engine.attach(shop.run["k"]) == ["a!", "a", "b", "c"]
        assert (await failure_of(engine.call(shop.add["k"].or_start(shop.run), "d")))[0] == 409
        await engine.advance("31d")
        assert await engine.call(shop.add["k"].or_start(shop.run), "d") == 1


async def test_a_signal_that_starts_a_run_passes_on_no_secrets_however_they_are_spelt() -> None:
    async def run(ctx: WorkflowContext) -> list[str]:
        return sorted(ctx.headers)

    shop = Shop(run)
    request = ingress_pb2.SignalRequest(name="go", value=b"1")
    request.invocation.workflow.workflow_name, request.invocation.workflow.workflow_key = "shop", "k"
    request.headers.update({"x-holdfast-start": "null", "Authorization": "Bearer a", "Cookie": "b", "X-Tenant": "c"})
    async with Engine([shop.workflow]) as engine:
        await engine._connection.signal(request)
        assert await engine.attach(shop.run["k"]) == ["x-tenant"]


class Compressed:
    def encode(self, data: bytes) -> bytes:
        return zlib.compress(data)[::-1]

    def decode(self, data: bytes) -> bytes:
        return zlib.decompress(data[::-1])


@pytest.mark.parametrize("codec", [None, Compressed()])
async def test_handlers_call_updates_and_start_runs(codec: Any) -> None:
    shop, clerk = Shop(until_closed, items_max=9), Service("clerk")

    @clerk.handler
    async def serve(ctx: Context) -> int:
        count = await ctx.call(shop.add["k"].or_start(shop.run, "secret-1"), "secret-2")
        await ctx.sleep("1h")
        ctx.send(shop.close["k"])
        return count

    async with Engine([shop.workflow, clerk], codec=codec) as engine:
        assert await engine.call(serve, timeout=None) == 2
        assert await engine.attach(shop.run["k"]) == ["secret-1", "secret-2"]
        assert await engine.call(shop.add["other"].or_start(shop.run, "secret-3"), "secret-4") == 2


async def test_interceptors_wrap_updates_and_see_their_headers() -> None:
    class Guard(Interceptor):
        async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
            if call.handler == "add" and not call.headers.get("user") == ctx.headers.get("user") == "ada":
                raise TerminalError("who are you?", code=403)
            return await proceed()

    for main in (until_closed, until_closed_blocking):
        shop = Shop(main)
        async with Engine([shop.workflow], interceptors=[Guard()]) as engine:
            await engine.send(shop.run["k"], headers={"user": "ada"})
            assert (await failure_of(engine.call(shop.add["k"], "tea")))[0] == 403
            assert await engine.call(shop.add["k"], "tea", headers={"user": "ada"}) == 1


async def test_mistakes_are_refused_where_they_are_written() -> None:
    async def wrong_variables(ctx: WorkflowContext) -> None:
        await ctx.handle_updates({})

    shop = Shop(wrong_variables, on_max_attempts="fail")

    def without_variables(ctx: WorkflowContext, item: str) -> None: ...

    with pytest.raises(DefinitionError, match="in place of the run's variables"):
        shop.workflow.update(without_variables)
    with pytest.raises(DefinitionError, match="no option 'limit'"):
        shop.workflow.update(limit=1)  # type: ignore[call-overload]
    with pytest.raises(DefinitionError, match="without the context"):
        shop.close.validator(lambda ctx, cart: None)  # type: ignore[arg-type,misc]
    with pytest.raises(TypeError, match="takes the main handler"):
        shop.add["k"].or_start(shop.close)
    async with Engine([shop.workflow]) as engine:
        with pytest.raises(TypeError, match="or_start has no effect"):
            await engine.send(shop.run["k"].or_start(shop.run))
        assert "is applied to a Cart" in (await failure_of(engine.call(shop.run["k"])))[1]


@pytest.mark.parametrize("checkpoints", [False, True])
async def test_a_reset_applies_again_only_the_updates_that_have_succeeded(checkpoints: bool) -> None:
    fixed: list[bool] = []

    def pack() -> None:
        if not fixed:
            raise TerminalError("no box")

    async def main(ctx: WorkflowContext, is_packed: bool = False) -> list[str]:
        cart = Cart()
        if not is_packed:
            if not fixed:
                await ctx.handle_updates(cart, timeout="1m")
            await ctx.sleep("1h")
            await ctx.run(pack)
            if checkpoints:
                await ctx.checkpoint(True)
        await ctx.handle_updates(cart, until=lambda: cart.is_closed)
        return cart.items

    shop = Shop(main, items_max=1)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        assert await engine.call(shop.add["k"], "tea") == 1
        assert (await failure_of(engine.call(shop.add["k"], "rejected")))[0] == 400
        await engine.advance("2m")
        unanswered = await engine.send(shop.buy["k"], "unanswered")
        assert (await failure_of(unanswered.result(timeout=None)))[0] == 409
        fixed.append(True)
        await engine.deploy([Shop(main, items_max=0).workflow], take_over=True)
        with pytest.raises(IngressError, match="it is an update"):
            await engine.reset(unanswered.id)
        await engine.reset(started.id, from_step="1", force=True)
        await engine.call(shop.close["k"], timeout=None)
        assert await started.result() == ["tea"]


@pytest.mark.usefixtures("listed_anywhere")
async def test_updates_keep_waiting_while_a_paused_run_is_reset_and_fail_when_it_is_killed() -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        await engine.call(shop.add["k"], "tea")
        await engine.pause(started.id)
        await engine.settle()
        waiting, killed = await engine.send(shop.add["k"], "pot"), await engine.send(shop.buy["k"], "cup")
        assert (await engine.status(waiting.id)).status == "pending"
        await engine.reset(started.id)
        assert await waiting.result() == 2
        left = await engine.send(shop.add["k"], "lid")
        await engine.kill(killed.id)
        await engine.kill(started.id)
        assert await failure_of(killed.result()) == (409, "killed")
        assert "without answering this update (killed)" in (await failure_of(left.result()))[1]


@pytest.mark.usefixtures("listed_anywhere")
async def test_the_run_skips_an_update_that_was_killed_while_it_waited() -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow]) as engine:
        await engine.send(shop.run["k"])
        begun, waiting = await engine.send(shop.buy["k"], "pot"), await engine.send(shop.buy["k"], "cup")
        await engine.settle()
        await engine.kill(begun.id)
        await engine.kill(waiting.id)
        assert await engine.call(shop.add["k"], "tea", timeout=None) == 2
        assert shop.charged == ["pot"]


@pytest.mark.parametrize("kind", ["async", "def", "def main"])
async def test_the_references_of_an_update_do_not_depend_on_other_updates(kind: str) -> None:
    """After a reset or a restore other updates may be missing, and a provider must still recognize this one's work."""
    seen: dict[str, set[tuple[str, ...]]] = {}
    bank = Service("bank")

    @bank.handler
    async def transfer(ctx: Context, item: str, reference: str, awakeable: str) -> None:
        seen.setdefault(item, set()).add((reference, awakeable, ctx.id))

    def pay(ctx: WorkflowContext, cart: Cart, item: str) -> None:
        ctx.send(transfer, item, str(ctx.uuid()), ctx.awakeable(bool).id)

    async def pay_async(ctx: WorkflowContext, cart: Cart, item: str) -> None:
        pay(ctx, cart, item)

    for items in ("abc", "cb"):
        shop = Shop(until_closed_blocking if kind == "def main" else until_closed)
        update = shop.workflow.update(name="pay")(pay_async if kind == "async" else pay)
        async with Engine([shop.workflow, bank]) as engine:
            await engine.send(shop.run["k"])
            for item in items:
                await engine.call(update["k"], item, idempotency_key=item)
            await engine.advance("31d")
            await engine.call(update["k"], "the key has expired", idempotency_key="b")
            await engine.settle()
    assert [len(references) for references in seen.values()] == [1, 1, 1, 1]
    assert len({each for references in seen.values() for reference in references for each in reference}) == 12


async def test_a_new_run_of_a_failed_key_gets_the_updates_that_are_repeated() -> None:
    async def main(ctx: WorkflowContext, fails: bool) -> list[str]:
        items = await until_closed(ctx)
        if fails:
            raise TerminalError("out of stock")
        return items

    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        for fails in (True, False):
            await engine.options(rerun_failed=True).send(shop.run["k"], fails)
            for _ in range(2):
                assert await engine.call(shop.add["k"], "tea", idempotency_key="1") == 1
            await engine.call(shop.close["k"], idempotency_key="2")
        assert await engine.attach(shop.run["k"]) == ["tea"]


@pytest.mark.parametrize("end", ["cancel", "kill"])
async def test_a_reset_needs_force_to_finish_an_update_whose_caller_got_an_error(end: str) -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        buying = await engine.send(shop.buy["k"], "pot")
        await engine.settle()
        await getattr(engine, end)(started.id)
        await engine.settle()
        with pytest.raises(IngressError, match=f"{buying.id}.* would be finished"):
            await engine.reset(started.id)
        await engine.reset(started.id, from_step="1")
        assert await engine.call(shop.add["k"], "tea") == 1


async def test_a_reset_needs_force_to_repeat_the_steps_of_an_update_with_new_references() -> None:
    async def main(ctx: WorkflowContext) -> None:
        async with saga(ctx) as steps:
            steps.undo(str, ctx.uuid())
            await until_closed(ctx)
            raise TerminalError("out of stock")

    shop = Shop(main)
    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        await engine.call(shop.buy["k"], "pot", timeout=None)
        await engine.call(shop.close["k"])
        await engine.settle()
        with pytest.raises(IngressError, match=r"update buy .* new references"):
            await engine.reset(started.id)
        assert shop.charged == ["pot"]


class Salted(Compressed):
    def encode(self, data: bytes) -> bytes:
        return os.urandom(8) + super().encode(data)

    def decode(self, data: bytes) -> bytes:
        return super().decode(data[8:])


async def test_a_repeated_request_is_recognized_under_a_codec_that_encodes_differently_each_time() -> None:
    shop = Shop(until_closed)
    async with Engine([shop.workflow], codec=Salted()) as engine:
        target = shop.add["k"].or_start(shop.run)
        assert [await engine.call(target, "tea", idempotency_key="1") for _ in range(2)] == [1, 1]
        assert (await engine.send(target, "tea", idempotency_key="1")).previously_accepted
    async with Engine([shop.workflow], codec=Compressed()) as engine:
        await engine.call(target, "tea", idempotency_key="1")
        with pytest.raises(IngressError, match="another body"):
            await engine.call(target, "pot", idempotency_key="1")


@both_kinds
async def test_what_a_validator_changes_is_discarded(main: Any, caplog: pytest.LogCaptureFixture) -> None:
    """A replay skips validators, so the change would otherwise last only until the next one."""
    shop = Shop(main)

    @shop.buy.validator
    def careless(cart: Cart, item: str) -> bool:
        cart.items.append(f"checked {item}")
        return item != "knife"

    async with Engine([shop.workflow], replay="never") as engine:
        started = await engine.send(shop.run["k"])
        assert (await failure_of(engine.call(shop.buy["k"], "knife")))[0] == 400
        assert await engine.call(shop.add["k"], "tea") == 1
        assert await engine.call(shop.buy["k"], "pot", timeout=None) == 2
        await engine.call(shop.close["k"])
        assert (await started.result(), shop.charged) == (["tea", "pot"], ["pot"])
    assert "the validator of shop/buy has changed the run's variables" in caplog.text


async def test_an_update_passes_on_its_own_headers_and_the_run_those_of_its_starter() -> None:
    desk, audit = Workflow("desk", pass_headers=["x-tenant"]), Service("audit")

    @audit.handler
    async def tenant(ctx: Context) -> str | None:
        return ctx.headers.get("x-tenant")

    @desk.main
    async def run(ctx: WorkflowContext) -> list[str | None]:
        seen: list[str | None] = []
        await ctx.handle_updates(seen, until=lambda: len(seen) == 3)
        return [*seen, await ctx.call(tenant)]

    @desk.update
    async def ask(ctx: WorkflowContext, seen: list[str | None]) -> None:
        seen.append(await ctx.call(tenant))

    async with Engine([desk, audit]) as engine:
        handle = await engine.send(run["k"], headers={"x-tenant": "a"})
        for headers in ({"x-tenant": "b"}, {}, {"x-tenant": "c"}):
            await engine.call(ask["k"], headers=headers)
        assert await handle.result() == ["b", None, "c", "a"]


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("kind", ["blocking run", "def update", "async update"])
async def test_a_run_that_met_a_bug_in_an_update_moves_to_the_fix(kind: str, replay: Any) -> None:
    def shop_with(prices: dict[str, int]) -> tuple[Shop, Any]:
        shop = Shop(until_closed_blocking if kind == "blocking run" else until_closed)

        def price(ctx: WorkflowContext, cart: Cart, item: str) -> int:
            cart.items.append(item)
            return prices[item]

        async def price_async(ctx: WorkflowContext, cart: Cart, item: str) -> int:
            await asyncio.sleep(0)
            return price(ctx, cart, item)

        return shop, shop.workflow.update(name="price")(price_async if kind == "async update" else price)

    shop, price = shop_with({"pot": 9})
    async with Engine([shop.workflow], replay=replay) as engine:
        started = await engine.send(shop.run["k"])
        assert await failure_of(engine.call(price["k"], "tea")) == (500, "KeyError: 'tea'")
        assert await engine.call(price["k"], "pot") == 9
        await engine.deploy([shop_with({"pot": 9, "tea": 3})[0].workflow], take_over=True)
        await engine.crash("app")
        assert await engine.call(price["k"], "tea") == 3
        await engine.call(shop.close["k"])
        assert await started.result() == ["pot", "tea"]


async def test_an_update_that_hits_a_bug_after_a_step_keeps_what_it_has_done() -> None:
    shop = Shop(until_closed)

    @shop.workflow.update
    async def pay(ctx: WorkflowContext, cart: Cart) -> None:
        cart.items.append(await ctx.run(str, "paid"))
        raise KeyError("receipt")

    async with Engine([shop.workflow]) as engine:
        started = await engine.send(shop.run["k"])
        assert (await failure_of(engine.call(pay["k"])))[0] == 500
        await engine.call(shop.close["k"])
        assert await started.result() == ["paid"]


@pytest.mark.parametrize("kind", ["blocking run", "def update", "async update"])
async def test_a_run_whose_update_was_wrongly_refused_moves_to_the_fix(kind: str) -> None:
    shop = Shop(until_closed_blocking if kind == "blocking run" else until_closed)
    stock: list[str] = []
    calls: list[str] = []

    def take(ctx: WorkflowContext, cart: Cart, item: str) -> None:
        calls.append(item)
        if item not in stock:
            raise TerminalError("sold out", code=410)
        ctx.set("last", item)
        cart.items.append(item)

    async def take_async(ctx: WorkflowContext, cart: Cart, item: str) -> None:
        take(ctx, cart, item)

    update = shop.workflow.update(name="take")(take_async if kind == "async update" else take)
    async with Engine([shop.workflow], replay="never") as engine:
        started = await engine.send(shop.run["k"])
        stock.append("pot")
        await engine.call(update["k"], "pot")
        assert await failure_of(engine.call(update["k"], "tea")) == (410, "sold out")
        await engine.settle()
        assert calls == ["pot", "tea"], "a refusal costs no replay"
        stock.append("tea")
        await engine.crash("app")
        await engine.call(shop.close["k"])
        assert await started.result() == ["pot"]


@pytest.mark.parametrize("what", ["field", "attribute", "slot", "iterator", "closure", "large", "awakeable", "task"])
async def test_what_an_update_changes_before_it_refuses_is_kept(what: str) -> None:
    class Slotted:
        __slots__ = ("count",)
        count: int

    @dataclass
    class Variables:
        value: Any
        is_closed: bool = False

    workflow, ended = Workflow("counter"), set[str]()

    @workflow.main
    async def run(ctx: WorkflowContext) -> None:
        hidden: list[int] = []
        values = {"slot": Slotted(), "iterator": iter([1, 2]), "closure": lambda: hidden.append(1)}
        variables = Variables([bytes(100_000)] if what == "large" else values.get(what, []))
        await ctx.handle_updates(variables, until=lambda: variables.is_closed)

    @workflow.update
    async def refuse(ctx: WorkflowContext, variables: Variables) -> None:
        changes: dict[str, Callable[[], object]] = {
            "attribute": lambda: setattr(variables, "_extra", 1),
            "slot": lambda: setattr(variables.value, "count", 1),
            "iterator": lambda: next(variables.value),
            "closure": variables.value,
            "awakeable": lambda: ctx.awakeable(str),
            "task": lambda: asyncio.create_task(asyncio.Event().wait()),
        }
        changes.get(what, lambda: variables.value.append(1))()
        ended.add("refuse")
        raise TerminalError("no")

    @workflow.update
    async def close(ctx: WorkflowContext, variables: Variables) -> None:
        variables.is_closed = True

    async with Engine([workflow], replay="never") as engine:
        await engine.send(run["k"])
        await failure_of(engine.call(refuse["k"]))
        ended.clear()
        await engine.crash("app")
        await engine.call(close["k"])
        assert ended == {"refuse"}, "the replay applies it again"


async def test_an_argument_in_the_query_string_of_an_update_is_refused() -> None:
    workflow = Workflow("shop")

    @workflow.main
    async def run(ctx: WorkflowContext) -> None:
        await ctx.handle_updates(Cart())

    @workflow.update
    def add(ctx: WorkflowContext, cart: Cart, item: str, count: int = 1) -> int:
        cart.items += [item] * count
        return len(cart.items)

    async with Engine([workflow]) as engine:
        await engine.send(run["a"])
        asked = engine.options(headers={"x-restate-ingress-path": "/shop/a/add?count=5"})
        assert await asked.call(add["a"], "tea", 5) == 5
        with pytest.raises(TerminalError, match="`count` is in the URL's query string"):
            await asked.call(add["a"], "tea")
        passed_on = engine.options(headers={"x-restate-ingress-path": "/hooks/receive?count=5"})
        assert await passed_on.call(add["a"], "tea") == 6


# ---------------------------------------------------------------- refusals that nobody waits for


async def test_a_refused_update_is_logged_without_its_input_only_if_nobody_waits_for_it(caplog) -> None:
    shop, relay = Shop(until_closed), Service("relay")

    @relay.handler
    async def call(ctx: Context) -> None:
        with pytest.raises(TerminalError):
            await ctx.call(shop.add["k"], "knife")

    def logged() -> list[str]:
        return [each.getMessage() for each in caplog.records if "nobody waits" in each.getMessage()]

    async def send(key: str, item: Any) -> str:
        sent = await engine.send_by_name("shop", "add", item, key=key)
        await engine.settle()
        return sent.id

    async with Engine([shop.workflow, relay]) as engine:
        await engine.call(shop.add["k"].or_start(shop.run), "tea")
        assert (await failure_of(engine.call(shop.add["k"], "knife")))[0] == 400
        assert (await failure_of(engine.call(shop.add["absent"], "tea")))[0] == 404
        await engine.call(call)
        await send("k", "pot")
        assert logged() == []
        misfit, _, lost = await send("k", {"card": "hunter2"}), await send("k", "knife"), await send("absent", "tea")
        first, second = logged()
        assert (f"shop/add ({misfit}) has failed with 400" in first, "hunter2" in caplog.text) == (True, False)
        assert f"shop/add ({lost}) has failed with 404" in second
        await engine.advance("61s")
        await send("k", "knife")
        assert "as did 1 more" in logged()[2]
