"""Changing the code of running invocations, with `ctx.patched` and `Engine.deploy`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from holdfast import Context, Service, TerminalError
from holdfast.testing import Engine, HandlerFailed

PACKED, CHARGED, CHECKED = "packed", "charged", "checked"


def echo(what: str) -> str:
    return what


async def old(ctx: Context) -> list[str]:
    done = [await ctx.run(echo, "first")]
    done.append(await ctx.run(echo, CHARGED))
    await ctx.sleep(60)
    return [*done, await ctx.run(echo, PACKED)]


async def new(ctx: Context) -> list[str]:
    done = [await ctx.run(echo, "first")]
    if ctx.patched("charge last"):
        await ctx.sleep(60)
        done.append(await ctx.run(echo, PACKED))
        assert ctx.patched("charge last")
        return [*done, await ctx.run(echo, CHARGED)]
    done.append(await ctx.run(echo, CHARGED))
    await ctx.sleep(60)
    assert not ctx.patched("charge last")
    return [*done, await ctx.run(echo, PACKED)]


async def newer(ctx: Context) -> list[str]:
    """No invocation from before the first change is left."""
    done = [await ctx.run(echo, "first")]
    await ctx.sleep(60)
    done.append(await ctx.run(echo, PACKED))
    if ctx.patched("check"):
        done.append(await ctx.run(echo, CHECKED))
    return [*done, await ctx.run(echo, CHARGED)]


def plain(ctx: Context) -> list[str]:
    done = [ctx.run(echo, "first").result()]
    if ctx.patched("charge last"):
        ctx.sleep(60).result()
        return [*done, ctx.run(echo, PACKED).result(), ctx.run(echo, CHARGED).result()]
    return done


def shop(handler: Callable[..., Any]) -> tuple[Service, Any]:
    service = Service("shop")
    return service, service.handler(name="buy")(handler)


async def run_across(versions: list[Callable[..., Any]], replay: Any = "always") -> list[str]:
    """Return the result of an invocation that is moved to each version in order, 25 seconds apart."""
    service, buy = shop(versions[0])
    async with Engine([service], replay=replay) as engine:
        order = await engine.send(buy)
        for version in versions[1:]:
            await engine.advance(25)
            await engine.deploy([shop(version)[0]], take_over=True)
        result: list[str] = await order.result()
        return result


OLD, NEW = ["first", CHARGED, PACKED], ["first", PACKED, CHARGED]


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(
    ("versions", "result"),
    [
        ([old, new], OLD),
        ([old, new, new], OLD),
        ([new, new], NEW),
        ([new, newer], ["first", PACKED, CHECKED, CHARGED]),
        ([new, newer, new], NEW),
        ([plain, plain], NEW),
        ([plain, newer], ["first", PACKED, CHECKED, CHARGED]),
    ],
    ids=lambda case: "-".join(each.__name__ for each in case) if callable(case[0]) else "",
)
async def test_running_invocation_follows_its_recorded_branch(versions: Any, result: list[str], replay: str) -> None:
    assert await run_across(versions, replay) == result


async def test_change_without_patched_is_a_mismatch() -> None:
    with pytest.raises(HandlerFailed, match=r"branch on ctx\.patched"):
        await run_across([old, newer])


async def test_patched_invocation_survives_an_attempt_on_the_old_code(caplog: pytest.LogCaptureFixture) -> None:
    """This happens during a rolling deployment."""
    service, buy = shop(new)
    async with Engine([service]) as engine:
        order = await engine.send(buy)
        for version in (old, new):
            await engine.advance(40)
            assert ("JournalMismatch" in caplog.text) == (version is new)
            await engine.deploy([shop(version)[0]], take_over=True)
        assert await order.result() == NEW


async def test_running_invocation_stays_on_its_deployment_by_default() -> None:
    service, buy = shop(old)
    async with Engine([service]) as engine:
        before = await engine.send(buy)
        await engine.advance(1)
        changed, buy_now = shop(newer)
        await engine.deploy([changed])
        assert await engine.call(buy_now) == ["first", PACKED, CHECKED, CHARGED]
        assert await before.result() == OLD


async def test_empty_change_name_is_refused() -> None:
    async def nameless(ctx: Context) -> bool:
        return ctx.patched("")

    service, handler = shop(nameless)
    async with Engine([service]) as engine:
        with pytest.raises(TerminalError, match="the name of a change must not be empty"):
            await engine.call(handler)
