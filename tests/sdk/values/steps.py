"""Passes a value through a step, or only through the format of a step's result."""

from holdfast import Context
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.steps.results.result_format import format_of
from holdfast.testing import Engine
from tests.sdk.inline_handlers import service

NO_HINT = object()


def returning(value, hint=NO_HINT):
    def act():
        act.runs += 1
        return value

    act.runs = 0
    act.__annotations__ = {} if hint is NO_HINT else {"return": hint}
    return act


def recorded(value, hint=NO_HINT, bytes_max=1 << 20):
    function = returning(value, hint)
    return format_of(function).write(value, function, CURRENT_RULES, bytes_max)[0]


def read(content, hint=NO_HINT):
    return format_of(returning(None, hint)).serde_of(content).deserialize(content)


async def replayed(function):
    """Run a step, pass its result to another step, and return what the handler has got in its last replay."""
    seen = []

    async def handler(ctx: Context) -> None:
        seen.append(result := await ctx.run(function))
        await ctx.run(lambda _: None, result)

    made, target = service(handler)
    async with Engine([made], replay="always") as engine:
        await engine.call(target)
    assert (len(seen) > 1, function.runs) == (True, 1)
    return seen[-1]
