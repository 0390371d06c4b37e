"""Handlers that pass values of many types through request bodies, steps and calls."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import msgspec
import pydantic

from holdfast import Context, Handler, Service
from holdfast.handler import HandlerOptions
from tests.system.model.common import Plain, double


class Struct(msgspec.Struct):
    name: str
    when: timedelta | None = None


class Model(pydantic.BaseModel):
    name: str = pydantic.Field(max_length=10)
    parts: list[Plain] = []


def make(suffix: str, options: HandlerOptions) -> Service:
    types = Service(f"types{suffix}", **options)

    def define_round_trip(kind: Any, name: str) -> None:
        """Define a handler that passes a value of this type through a step and a call, and returns it."""

        async def callee(ctx: Context, value: Any) -> Any:
            return value

        async def caller(ctx: Context, value: Any) -> Any:
            return await ctx.call(target, await ctx.step(type=kind)(lambda: value))

        for function in (caller, callee):
            function.__annotations__.update({"value": kind, "return": kind})
        target: Handler[[Any], Any] = types.handler(name=f"{name}_there")(callee)
        types.handler(name=name)(caller)

    for kind in (Plain, Struct, Model, bytes, int, float, str, bool):
        define_round_trip(kind, kind.__name__.lower())
    define_round_trip(list[Plain], "plains")
    define_round_trip(dict[str, Model], "models")
    define_round_trip(int | None, "optional")
    define_round_trip(Any, "anything")

    @types.handler
    async def nothing(ctx: Context) -> None:
        await ctx.run(double, 1)

    @types.handler
    async def several(ctx: Context, one: int, two: Plain, *, three: str = "3") -> str:
        return f"{one} {two.name} {three}"

    return types
