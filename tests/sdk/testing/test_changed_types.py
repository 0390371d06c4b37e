"""Types that change under what is recorded: a mistake in them ends nothing, and is mended by new code."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from holdfast import Context, ObjectContext, Service, TerminalError, VirtualObject, saga
from holdfast.testing import Engine, HandlerFailed

undone: list[str] = []


@dataclass
class Booked:
    seat: str


@dataclass
class Priced:
    """A field was added, and nothing said for those that lack it."""

    seat: str
    cents: int


@dataclass
class Mended:
    seat: str
    cents: int = 0


def book() -> Any:
    return {"seat": "4a"}


def cancel() -> None:
    undone.append("4a")


def trip(kind: Any) -> tuple[Service, Any]:
    service = Service("trip")

    @service.handler
    async def travel(ctx: Context) -> str:
        async with saga(ctx) as steps:
            steps.undo(cancel)
            booked = await ctx.step(type=kind)(book)
            await ctx.sleep(60)
            return f"{booked.seat} for {getattr(booked, 'cents', None)}"

    return service, travel


async def test_a_recorded_result_that_a_new_type_does_not_fit_waits_for_code_that_it_fits() -> None:
    service, travel = trip(Booked)
    undone.clear()
    async with Engine([service]) as engine:
        under_way = await engine.send(travel)
        await engine.settle()
        await engine.deploy([trip(Priced)[0]], take_over=True)
        with pytest.raises(HandlerFailed) as failed:
            await under_way.result()
        words = str(failed.value)
        assert "the result of step 'book' is recorded, but does not fit the type" in words
        assert "asks for, Priced: Object missing required field `cents`" in words
        assert f"{__file__}:" in words
        assert "in travel)" in words
        await engine.deploy([trip(Mended)[0]], take_over=True)
        assert await under_way.result() == "4a for 0"
    assert undone == []


def keeper(read: Callable[[ObjectContext], Any]) -> tuple[VirtualObject, Any]:
    service = VirtualObject("keeper")

    @service.handler
    async def write(ctx: ObjectContext) -> None:
        ctx.set("value", "secret")

    service.handler(name="read")(read)
    return service, write


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_state_of_another_type_waits_for_code_that_it_fits(replay: Any) -> None:
    async def wrong(ctx: ObjectContext) -> str:
        return f"{await ctx.get('value', int)}"

    def also_wrong(ctx: ObjectContext) -> str:
        return f"{ctx.get('value', int).result()}"

    async def right(ctx: ObjectContext) -> str:
        return f"{await ctx.get('value', str)}"

    service, write = keeper(wrong)
    async with Engine([service], replay=replay) as engine:
        await engine.call(write["a"])
        await engine.call(write["b"])
        waiting = []
        for key, code in (("a", wrong), ("b", also_wrong)):
            await engine.deploy([keeper(code)[0]], take_over=True)
            waiting.append(await engine.send_by_name("keeper", "read", key=key))
            with pytest.raises(HandlerFailed, match=r"state 'value' .* int: Expected `int`, got `str`") as failed:
                await waiting[-1].result()
            assert f"in {code.__name__})" in str(failed.value)
            assert "secret" not in str(failed.value)
        await engine.deploy([keeper(right)[0]], take_over=True)
        assert [await each.result() for each in waiting] == ["secret", "secret"]


async def test_a_callee_that_gives_something_else_ends_no_caller() -> None:
    """It has done its work, and what it gave is recorded: only the caller's code can come to terms with it."""

    def services(kind: Any) -> list[Service]:
        there, here = Service("there"), Service("here")

        async def stub(ctx: Context) -> Any: ...

        stub.__annotations__["return"] = kind
        callee = there.handler(name="give")(stub)

        async def give(ctx: Context) -> str:
            return "x"

        @here.handler
        async def take(ctx: Context) -> str:
            return f"{await ctx.call(callee)}"

        real = Service("there")
        real.handler(give)
        return [real, here]

    async with Engine(services(int)) as engine:
        run = await engine.send_by_name("here", "take")
        with pytest.raises(HandlerFailed, match=r"the result of there/give is recorded, .* int: Expected `int`, got"):
            await run.result()
        await engine.deploy(services(str), take_over=True)
        assert await run.result() == "x"


async def test_arguments_that_new_code_does_not_take_are_told_as_such() -> None:
    """Once something is recorded they have fitted before: it is the code that has changed."""

    def greeter(kind: Any) -> Service:
        service = Service("greeter")

        async def greet(ctx: Context, name: Any) -> str:
            await ctx.sleep(60)
            return f"Hello {name}"

        greet.__annotations__["name"] = kind
        service.handler(greet)
        return service

    async with Engine([greeter(str)]) as engine:
        run = await engine.send_by_name("greeter", "greet", "Ada")
        await engine.settle()
        await engine.deploy([greeter(int)], take_over=True)
        with pytest.raises(HandlerFailed, match=r"input of greeter/greet .* `name`: Expected `int`, got `str`"):
            await run.result()
        await engine.deploy([greeter(str)], take_over=True)
        assert await run.result() == "Hello Ada"


async def test_a_value_from_outside_that_does_not_fit_is_an_error_that_the_handler_can_answer() -> None:
    """It must not hold up the invocation, and with it the key of an object: nobody could ever mend it."""
    service = Service("door")

    @service.handler
    async def asks(ctx: Context) -> list[str]:
        floor, answer, errors = ctx.signal("floor", int), ctx.awakeable(int), list[str]()
        ctx.send_signal(ctx.id, "floor", "top")
        ctx.resolve_awakeable(answer.id, "up")
        for future in (floor, answer):
            try:
                await future
            except TerminalError as error:
                errors.append(f"{error.code} {error}".partition(":")[0])
        return errors

    async with Engine([service]) as engine:
        assert await engine.call(asks) == [
            "400 signal 'floor' does not fit the type that the handler asks for, int",
            "400 the awakeable's value does not fit the type that the handler asks for, int",
        ]
