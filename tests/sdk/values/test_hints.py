"""Type hints that are imported only for type checkers are an error only where the type is needed at run time."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from holdfast import DefinitionError, Service
from tests.sdk.driver import Driver

if TYPE_CHECKING:
    from collections.abc import Sized

    from holdfast import Context

made = Service("made")


def size(text: Sized) -> int:
    return len(text)


@made.handler
async def measure(ctx: Context, name: str) -> int:
    return await ctx.run(size, name)


async def test_context_and_arguments_of_steps_need_no_type_at_run_time() -> None:
    driver = Driver([made])
    try:
        assert await driver.call(measure, "abc") == 3
    finally:
        driver.close()


def test_handler_parameters_need_their_type_at_run_time() -> None:
    async def read(ctx: Context, text: Sized) -> None: ...

    with pytest.raises(DefinitionError, match="name 'Sized' is not defined"):
        made.handler(read).definition.resolved()
