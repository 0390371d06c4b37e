"""Users' tests replace the functions of steps with the mocks of the standard library."""

from functools import partial
from unittest.mock import AsyncMock, MagicMock, Mock, create_autospec

import pytest

from holdfast import Context, Service, TerminalError, saga
from holdfast.testing import Engine


def provider(reference: str) -> str:
    raise AssertionError("the tests replace this function")


def shop_with(charge, refund):
    shop = Service("shop")

    @shop.handler
    async def buy(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(refund, "order-1")
            raise TerminalError(f"sold out after {await ctx.run(charge, 'order-1')}")

    return shop, buy


@pytest.mark.parametrize("mock", [Mock, MagicMock, AsyncMock, partial(create_autospec, provider)])
async def test_a_mock_serves_as_a_step_and_as_an_undo(mock):
    charge, refund = mock(side_effect=[ConnectionError(), "receipt"]), mock(return_value=None)
    shop, buy = shop_with(charge, refund)
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match=r"sold out after receipt$"):
            await engine.call(buy)
    assert charge.call_count == 2
    refund.assert_called_once_with("order-1")


@pytest.mark.parametrize("mock", [Mock, MagicMock, AsyncMock])
async def test_a_mock_without_a_result_is_told_to_set_one(mock):
    shop, buy = shop_with(mock(), mock(return_value=None))
    async with Engine([shop]) as engine:
        with pytest.raises(TerminalError, match="return_value"):
            await engine.call(buy)
