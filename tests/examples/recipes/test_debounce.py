"""The recipe for debouncing indexes the last text of each page, also for an author who never pauses."""

import pytest

from examples.recipes import debounce
from holdfast.testing import Engine


async def test_only_the_last_text_is_indexed_and_at_least_once_a_minute(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(debounce, "indexed", [])
    async with Engine([debounce.search]) as engine:
        await engine.send(debounce.index, "about", "us")
        for number in range(20):
            await engine.send(debounce.index, "home", f"draft {number}")
            await engine.advance("4s")
        await engine.advance("1s")
        assert debounce.indexed == [("about", "us"), ("home", "draft 14"), ("home", "draft 19")]
