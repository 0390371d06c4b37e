"""Type hints that name what only type checkers import: they hold up nothing that does without them."""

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


def test_what_comes_from_a_request_does() -> None:
    async def read(ctx: Context, text: Sized) -> None: ...

    with pytest.raises(DefinitionError, match="name 'Sized' is not defined"):
        made.handler(read).definition.resolved()
