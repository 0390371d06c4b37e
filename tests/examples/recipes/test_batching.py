"""The recipe for batching writes every record once, in batches of one account."""

import pytest

from examples.recipes import batching
from holdfast.testing import Engine


async def test_a_full_batch_is_written_at_once_and_the_rest_after_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batching, "written", [])
    records = [{"account": "ada", "action": str(number)} for number in range(103)]
    other = {"account": "bob", "action": "login"}
    async with Engine([batching.activity]) as engine:
        for each in records:
            await engine.send(batching.record, each)
        await engine.advance("1s")
        await engine.send(batching.record, other)
        assert batching.written == [records[:100]]
        await engine.advance("5s")
        assert batching.written == [records[:100], records[100:], [other]]
