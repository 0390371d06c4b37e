"""The recipe for a deadline refunds an order that is late, and only such an order."""

import pytest

from examples.recipes import deadline
from holdfast import TerminalError
from holdfast.testing import Engine


@pytest.mark.parametrize("crash_rate", [0.0, 1.0])
async def test_only_the_late_order_is_refunded(crash_rate: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deadline, "paid", {})
    async with Engine([deadline.delivery], crash_rate=crash_rate) as engine:
        early = await engine.send(deadline.deliver["early"], 500)
        late = await engine.send(deadline.deliver["late"], 700)
        await engine.advance("59m")
        assert deadline.paid == {"early": 500, "late": 700}

        await engine.signal(deadline.deliver["early"], "courier", "Ada")
        assert await early.result() == "Ada"
        with pytest.raises(TerminalError) as expired:
            await late.result()
        assert expired.value.code == 408
        assert deadline.paid == {"early": 500}
