"""After a message of the wrong type, `why` and `reset` advise commands that finish a paid order with one charge.

Such a message fails only the runs that began under earlier rules.
"""

import asyncio
import re
import shlex
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from holdfast import (
    Client,
    Context,
    Credentials,
    Endpoint,
    Event,
    Service,
    TerminalError,
    Workflow,
    WorkflowContext,
    saga,
)
from holdfast_partition_processor.model.cluster.release import SDK_RULES_BY_FORMAT
from tests.cluster.admin.live_node import TOKENS, live_node
from tests.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.slow

decided = Event("decided", bool)


class Shop:
    """Takes one order. Its handlers pay, and then wait for a decision of the kind that the input names."""

    def __init__(self, live, client, stack):
        self.live, self.client, self.stack = live, client, stack
        self.done, self.awakeables = Counter(), []

    async def release(self, catches):
        orders, jobs = Workflow("purchases"), Service("errands")

        async def charge(*_) -> None:
            self.done["charge"] += 1

        def step(ctx, name, *arguments):
            return ctx.step(name=name)(lambda *_: self.done.update([name]), *arguments)

        async def wait(ctx, kind):
            if kind == "awakeable of a task":
                return await asyncio.create_task(wait(ctx, "awakeable"))
            if kind == "event":
                return await ctx.wait_for(decided["order"])
            if kind not in ("awakeable", "early awakeable"):
                return await ctx.signal("decision", bool)
            answer = ctx.awakeable(bool)
            if kind == "early awakeable":
                await ctx.run(charge)
            await ctx.step(name="ask")(self.awakeables.append, answer.id)
            async with asyncio.timeout(3600):
                return await answer

        async def decide(ctx, kind):
            try:
                return await wait(ctx, kind)
            except TerminalError as error:
                if catches:
                    return await decide(ctx, kind)
                if kind == "wrapped":
                    raise TerminalError("no decision", code=422) from error
                if kind != "own error":
                    raise
            raise TerminalError("signal 'decision' does not fit the type that the handler asks for", code=400)

        async def fulfil(ctx, kind):
            if kind == "saga":
                async with saga(ctx) as steps:
                    steps.undo(refund, reference := str(ctx.uuid()))
                    await ctx.run(charge, reference)
                    await decide(ctx, kind)
            else:
                if kind == "early signal":
                    await step(ctx, "reserve")
                    await ctx.signal("go", bool)
                if kind != "early awakeable":
                    await ctx.run(charge)
                if kind == "second signal":
                    await ctx.signal("decision", bool)
                    await step(ctx, "pack")
                await (ctx.call(approve, "signal") if kind == "callee" else decide(ctx, kind))
            await step(ctx, "ship")

        def refund(reference: str) -> None:
            self.done["refund"] += 1

        @orders.main
        async def place(ctx: WorkflowContext, kind: str) -> None:
            await fulfil(ctx, kind)

        @jobs.handler
        async def run(ctx: Context, kind: str) -> None:
            await fulfil(ctx, kind)

        @jobs.handler
        async def approve(ctx: Context, kind: str) -> None:
            await ctx.step(name="ask")(self.awakeables.append, ctx.id)
            await decide(ctx, kind)

        @jobs.handler
        def blocking(ctx: Context, kind: str) -> None:
            ctx.step(name="charge")(self.done.update, ["charge"]).result()
            ctx.signal("decision", bool).result()
            ctx.step(name="ship")(self.done.update, ["ship"]).result()

        port = await self.stack.enter_async_context(Endpoint([orders, jobs]).running("127.0.0.1:0"))
        await self.live.node.deployment_admin.register(f"127.0.0.1:{port}")

    async def start(self, path, kind):
        order = (await self.live.ok("POST", f"/{path}/send", kind, port=self.live.node.http.port))["invocationId"]
        await until(lambda: self.done and (self.awakeables or ("awakeable" not in kind and kind != "callee")))
        return order

    async def answer(self, order, kind, value):
        if kind == "event":
            await self.client.publish(Event("decided", type(value))["order"], value)
        elif "awakeable" in kind:
            await self.client.resolve_awakeable(self.awakeables.pop(), value)
        else:
            await self.client.signal(self.awakeables[-1] if kind == "callee" else order, "decision", value)

    async def fail(self, path, kind):
        order = await self.start(path, kind)
        if kind == "second signal":
            await self.answer(order, kind, True)
            await until(lambda: self.done["pack"])
        await self.answer(order, kind, "true")
        if kind == "early signal":
            await self.client.signal(order, "go", True)
        await self.fails(order)
        return order

    async def fails(self, order):
        with pytest.raises(TerminalError):
            await self.client.attach(order, timeout=SECONDS_MAX)

    async def advised(self, order):
        """Return the commands that `why` advises. A reader who may see no payloads gets the same."""
        told = [await self.live.cli("invocations", "why", order, who=who) for who in ("ada", "eve")]
        commands = [re.findall(r"`holdfast (invocations [^`]+)`", each.out) for each in told]
        assert commands[0] == commands[1]
        return commands[0]

    async def run(self, command):
        result = await self.live.cli(*shlex.split(command))
        assert result.code == 0, result.err
        return result

    async def finish(self, order, kind):
        if "awakeable" in kind:
            await until(lambda: self.awakeables)
        await self.answer(order, kind, True)
        await self.client.attach(order, timeout=SECONDS_MAX)
        return self.done["charge"], self.done["ship"]


@pytest.fixture
async def shop(tmp_path, monkeypatch):
    monkeypatch.setitem(SDK_RULES_BY_FORMAT, 8, 5)
    async with live_node(tmp_path, has_app=False) as live, AsyncExitStack() as stack:
        client = Client(f"127.0.0.1:{live.node.grpc.port}", credentials=Credentials(token=TOKENS["ada"]))
        made = Shop(live, await stack.enter_async_context(client), stack)
        await made.release(catches=False)
        yield made


WORKFLOW, JOB = "purchases/o-1/place", "errands/run"


@pytest.mark.parametrize("kind", ["signal", "awakeable", "event", "wrapped", "callee"])
async def test_code_that_catches_the_error_and_the_advised_reset_charge_once(shop, kind):
    order = await shop.fail(WORKFLOW, kind)
    command, *others = await shop.advised(order)
    assert len(others) == (kind == "awakeable")
    await shop.release(catches=True)
    await shop.run(command)
    assert await shop.finish(order, kind) == (1, 1)
    assert await shop.advised(order) == []


async def test_a_plain_reset_and_the_refusal_of_an_earlier_start_name_the_way_out(shop):
    order = await shop.fail(WORKFLOW, "signal")
    refused = await shop.live.cli("invocations", "reset", order, "--from", "charge")
    planned = await shop.run(f"invocations reset {order} --dry-run")
    assert (refused.code, "catches" in refused.err, "catches" in planned.err) == (1, True, True)
    assert "catches" in (await shop.run(f"invocations reset {order}")).err
    await shop.fails(order)
    (command,) = await shop.advised(order)
    await shop.release(catches=True)
    await shop.run(command)
    assert await shop.finish(order, "signal") == (1, 1)


@pytest.mark.parametrize("kind", ["awakeable", "awakeable of a task"])
async def test_an_awakeable_is_asked_for_again_without_new_code(shop, kind):
    order = await shop.fail(WORKFLOW, kind)
    _, command = await shop.advised(order)
    assert "catches" not in (await shop.run(command)).err
    assert await shop.finish(order, kind) == (1, 1)


@pytest.mark.parametrize(
    ("path", "kind"), [(JOB, "signal"), (JOB, "second signal"), (JOB, "event"), ("errands/blocking", "signal")]
)
async def test_a_handler_that_is_no_workflow_is_restarted_without_the_message(shop, path, kind):
    _, command, purge = await shop.advised(order := await shop.fail(path, kind))
    copy = (await shop.run(command)).out.strip()
    assert await shop.advised(order) == [f"invocations why {copy}"]
    await shop.run(purge)
    await shop.release(catches=True)
    assert (await shop.live.cli("invocations", "reset", order, "--force")).code == 1
    assert await shop.finish(copy, kind) == (1, 1)
    assert shop.done["pack"] == (kind == "second signal")


async def test_of_an_original_and_its_failed_copies_only_one_gets_advice(shop):
    order, copies = await shop.fail(JOB, "signal"), []
    for _ in range(2):
        copies.append((await shop.run(f"invocations restart {order}")).out.strip())
        await shop.answer(copies[-1], "signal", "true")
        await shop.fails(copies[-1])
    assert await shop.advised(copies[0]) == [f"invocations why {order}"]
    assert await shop.advised(order) == [f"invocations why {copies[1]}"]
    assert f"invocations reset {copies[1]}" in await shop.advised(copies[1])

    await shop.run(f"invocations reset {order}")
    await shop.fails(order)
    assert f"invocations reset {order}" in await shop.advised(order)
    assert await shop.advised(copies[1]) == [f"invocations why {order}"]


async def test_the_copy_of_a_run_has_an_awakeable_that_why_names(shop):
    *_, command, _ = await shop.advised(await shop.fail(JOB, "awakeable"))
    copy = (await shop.run(command)).out.strip()
    waits = await shop.live.poll(f"/invocations/{copy}/why", lambda found: "sign_" in str(found))
    shop.awakeables.append(re.search(r"sign_[\w-]+", str(waits))[0])
    assert await shop.finish(copy, "awakeable") == (1, 1)


@pytest.mark.parametrize(("path", "kind"), [(WORKFLOW, "early awakeable"), (JOB, "early signal")])
async def test_no_way_is_offered_that_would_repeat_the_charge(shop, path, kind):
    order = await shop.fail(path, kind)
    (command,) = await shop.advised(order)
    assert shlex.split(command)[:3] == ["invocations", "reset", order]
    assert "--from" not in command


async def test_after_a_refund_the_advice_leads_to_one_charge_that_stands(shop):
    order = await shop.fail(JOB, "saga")
    (command,) = await shop.advised(order)
    await shop.release(catches=True)
    refused = await shop.live.cli(*shlex.split(command))
    assert (refused.code, "--force" in refused.err) == (1, True)
    await shop.run(f"{command} --force")
    assert (await shop.finish(order, "saga"), shop.done["refund"]) == ((2, 1), 1)


async def test_a_handlers_own_error_with_the_same_code_and_words_gets_no_advice(shop):
    assert await shop.advised(await shop.fail(JOB, "own error")) == []
