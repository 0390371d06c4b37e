"""The recipe for a reset ships a failed order after the fix, and charges it once."""

import pytest

from examples.recipes import reset
from holdfast import TerminalError
from holdfast.testing import Engine


async def test_the_order_is_shipped_after_the_fix_and_charged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reset, "charges", [])
    monkeypatch.setattr(reset, "carriers", {"post"})
    async with Engine([reset.orders]) as engine:
        order = await engine.send(reset.place["o-1"], "drone")
        with pytest.raises(TerminalError, match="unknown carrier"):
            await order.result()

        reset.carriers.add("drone")
        await reset.repair(engine, "o-1")
        assert await order.result() == "shipped by drone"
        assert reset.charges == ["o-1"]
