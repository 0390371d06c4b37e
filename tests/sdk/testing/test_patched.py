"""Code that changes under invocations that have begun: `ctx.patched`, and engines that serve another version."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from holdfast import Context, Service, TerminalError
from holdfast.testing import Engine, HandlerFailed

PACKED, CHARGED, CHECKED = "packed", "charged", "checked"


def say(what: str) -> str:
    return what


async def old(ctx: Context) -> list[str]:
    done = [await ctx.run(say, "first")]
    done.append(await ctx.run(say, CHARGED))
    await ctx.sleep(60)
    return [*done, await ctx.run(say, PACKED)]


async def new(ctx: Context) -> list[str]:
    done = [await ctx.run(say, "first")]
    if ctx.patched("charge last"):
        await ctx.sleep(60)
        done.append(await ctx.run(say, PACKED))
        assert ctx.patched("charge last")
        return [*done, await ctx.run(say, CHARGED)]
    done.append(await ctx.run(say, CHARGED))
    await ctx.sleep(60)
    assert not ctx.patched("charge last")
    return [*done, await ctx.run(say, PACKED)]


async def newer(ctx: Context) -> list[str]:
    """No invocation from before the first change is left."""
    done = [await ctx.run(say, "first")]
    await ctx.sleep(60)
    done.append(await ctx.run(say, PACKED))
    if ctx.patched("check"):
        done.append(await ctx.run(say, CHECKED))
    return [*done, await ctx.run(say, CHARGED)]


def plain(ctx: Context) -> list[str]:
    done = [ctx.run(say, "first").result()]
    if ctx.patched("charge last"):
        ctx.sleep(60).result()
        return [*done, ctx.run(say, PACKED).result(), ctx.run(say, CHARGED).result()]
    return done


def shop(handler: Callable[..., Any]) -> tuple[Service, Any]:
    service = Service("shop")
    return service, service.handler(name="buy")(handler)


async def through(versions: list[Callable[..., Any]], replay: Any = "always") -> list[str]:
    """What an invocation gives that meets the versions one after the other, half a minute each."""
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
async def test_what_was_begun_goes_on_as_it_was_recorded(versions: Any, result: list[str], replay: str) -> None:
    assert await through(versions, replay) == result


async def test_without_asking_the_new_code_does_not_fit() -> None:
    with pytest.raises(HandlerFailed, match=r"branch on ctx\.patched"):
        await through([old, newer])


async def test_what_went_the_new_way_outlives_a_meeting_with_the_old_code(caplog: pytest.LogCaptureFixture) -> None:
    """As while processes are replaced one after the other."""
    service, buy = shop(new)
    async with Engine([service]) as engine:
        order = await engine.send(buy)
        for version in (old, new):
            await engine.advance(40)
            assert ("JournalMismatch" in caplog.text) == (version is new)
            await engine.deploy([shop(version)[0]], take_over=True)
        assert await order.result() == NEW


async def test_others_stay_with_the_code_they_began_with() -> None:
    service, buy = shop(old)
    async with Engine([service]) as engine:
        before = await engine.send(buy)
        await engine.advance(1)
        changed, buy_now = shop(newer)
        await engine.deploy([changed])
        assert await engine.call(buy_now) == ["first", PACKED, CHECKED, CHARGED]
        assert await before.result() == OLD


async def test_a_change_has_a_name() -> None:
    async def nameless(ctx: Context) -> bool:
        return ctx.patched("")

    service, handler = shop(nameless)
    async with Engine([service]) as engine:
        with pytest.raises(TerminalError, match="the name of a change must not be empty"):
            await engine.call(handler)
