"""A type that no longer fits a recorded value does not end the invocation, and corrected code lets it continue."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from holdfast import Context, ObjectContext, Service, VirtualObject, saga
from holdfast.testing import Engine, HandlerFailed

undone: list[str] = []


@dataclass
class Booked:
    seat: str


@dataclass
class Priced:
    """`Booked` with an added field that has no default."""

    seat: str
    cents: int


@dataclass
class Corrected:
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


async def test_step_result_that_no_longer_decodes_waits_for_corrected_code() -> None:
    service, travel = trip(Booked)
    undone.clear()
    async with Engine([service]) as engine:
        under_way = await engine.send(travel)
        await engine.settle()
        await engine.deploy([trip(Priced)[0]], take_over=True)
        with pytest.raises(HandlerFailed) as failed:
            await under_way.result()
        text = str(failed.value)
        assert "the result of step 'book' is recorded, but does not fit the type" in text
        assert "asks for, Priced: Object missing required field `cents`" in text
        assert f"{__file__}:" in text
        assert "in travel)" in text
        await engine.deploy([trip(Corrected)[0]], take_over=True)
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
async def test_state_of_another_type_waits_for_corrected_code(replay: Any) -> None:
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


async def test_callee_result_of_another_type_does_not_end_the_caller() -> None:
    """The callee has done its work and its result is recorded, so only the caller's code can be corrected."""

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


async def test_input_that_new_code_rejects_waits_for_corrected_code() -> None:
    """If commands are recorded, the input was valid before, so the code must have changed."""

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


async def test_a_handlers_invalid_signal_or_answer_is_set_aside() -> None:
    service = Service("door")

    @service.handler
    async def asks(ctx: Context) -> list[int]:
        floor, answer = ctx.signal("floor", int), ctx.awakeable(int)
        for value in ("top", 7):
            ctx.send_signal(ctx.id, "floor", value)
            ctx.resolve_awakeable(answer.id, value)
        return [await floor, await answer]

    async with Engine([service]) as engine:
        assert await engine.call(asks) == [7, 7]
