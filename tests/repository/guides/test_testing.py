"""What the page on testing says without a complete example."""

import pytest

from holdfast import Context, Service
from holdfast.testing import Engine, HandlerFailed


async def test_a_handler_that_depends_on_a_changing_variable_fails() -> None:
    broken = Service("broken")
    visitors: list[str] = []

    @broken.handler
    async def greet(ctx: Context, name: str) -> None:
        if name not in visitors:
            visitors.append(name)
            await ctx.run(print, "welcome")
        await ctx.sleep("1d")

    async with Engine([broken]) as engine:
        with pytest.raises(HandlerFailed, match="does not match the journal"):
            await engine.call(greet, "Ada")
