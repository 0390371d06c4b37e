"""The option ``pass_headers``."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast import Context, DefinitionError, Event, Service, TerminalError
from holdfast.testing import Engine
from holdfast_cluster.core.ingress.payloads import InputHeaders
from holdfast_proto.features.passed_headers import PASSED_HEADER

back = Service("back")
seen: dict[str, dict[str, str]] = {}
HEADERS = {"X-Tenant": "acme", "x-user": "ada", "x-other": "no"}


@back.handler
async def leaf(ctx: Context, name: str) -> None:
    seen[name] = {key.lower(): value for key, value in ctx.headers.items() if key.lower() in map(str.lower, HEADERS)}


@back.handler
def middle(ctx: Context, name: str) -> None:
    ctx.call(leaf, name).result()


@back.handler
async def failed(ctx: Context, error: TerminalError) -> None:
    await ctx.call(leaf, "failure handler")


@back.handler(on_failure=failed)
async def failing(ctx: Context) -> None:
    raise TerminalError("no")


def front(**options: Any) -> Service:
    service = Service("front", **options)

    @service.handler
    async def twice(ctx: Context) -> None:
        await ctx.call(middle, "before")
        ctx.send(leaf, "sent before")
        await ctx.sleep("1h")
        await ctx.call(middle, "after")

    @service.handler(pass_headers=["x-user"])
    async def every_way(ctx: Context, is_first: bool = True) -> None:
        if is_first:
            await ctx.checkpoint(False)
        await ctx.call(middle, "call")
        await ctx.call_by_name("back", "middle", "by name")
        await ctx.call(middle, "replaced", headers={"X-TENANT": "other"})
        ctx.send(middle, "send")
        ctx.send(middle, "delayed", delay="1d")
        ctx.send(failing)

    return service


@pytest.fixture(autouse=True)
def fresh() -> None:
    seen.clear()


async def test_chosen_headers_follow_all_work_through_handlers_that_choose_none() -> None:
    async with Engine([front(pass_headers=[" X-Tenant", "x-absent"]), back]) as engine:
        await engine.options(headers=HEADERS).call_by_name("front", "every_way")
        await engine.advance("2d")
    names = ["call", "by name", "send", "delayed", "failure handler"]
    expected = {name: {"x-tenant": "acme", "x-user": "ada"} for name in names}
    assert seen == {**expected, "replaced": {"x-tenant": "other", "x-user": "ada"}}


@pytest.mark.parametrize(("old", "new"), [([], ["x-user"]), (["x-user"], []), (["x-other"], ["x-user"])])
async def test_the_choice_can_change_under_a_running_invocation(old: list[str], new: list[str]) -> None:
    async with Engine([front(pass_headers=old), back]) as engine:
        run = await engine.options(headers=HEADERS).send_by_name("front", "twice")
        await engine.settle()
        await engine.deploy([front(pass_headers=new), back], take_over=True)
        await run.result()
    assert (list(seen["before"]), list(seen["sent before"]), list(seen["after"])) == (old, old, new)


async def test_a_client_cannot_choose_the_headers() -> None:
    async with Engine([back]) as engine:
        await engine.call(middle, "call", headers={**HEADERS, PASSED_HEADER: "x-user"})
    assert seen == {"call": {}}
    assert b"x-user" not in InputHeaders().of_http({PASSED_HEADER.encode(): b"x-user"}, b"/")


@pytest.mark.parametrize(
    "names",
    ["x-tenant", [1], ["a, b"], ["x-*"], [""], ["X-Holdfast-Limit"], ["idempotency-key"], list(map(str, range(33)))],
)
def test_a_choice_that_cannot_work_is_refused(names: Any) -> None:
    with pytest.raises(DefinitionError, match="pass_headers"):
        Service("front", pass_headers=names)


async def test_subscribers_and_the_failure_handler_of_the_first_handler_pass_them_on() -> None:
    first, others, happened = Service("first"), Service("others"), Event("happened", str)

    @others.handler(on=happened)
    async def subscriber(ctx: Context, name: str) -> None:
        await ctx.call(leaf, name)

    @others.handler
    async def report(ctx: Context, error: TerminalError) -> None:
        await ctx.call(leaf, "failure handler")

    @first.handler(pass_headers=["x-user"], on_failure=report)
    async def publish_and_fail(ctx: Context) -> None:
        ctx.publish(happened["k"], "subscriber")
        await ctx.sleep(1)
        raise TerminalError("no")

    async with Engine([first, others, back]) as engine:
        await engine.send(publish_and_fail, headers=HEADERS)
        await engine.advance("1m")
    assert seen == {name: {"x-user": "ada"} for name in ("subscriber", "failure handler")}
