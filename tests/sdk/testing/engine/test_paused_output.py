"""What a test sees of a paused invocation, depending on whether it waits."""

import pytest

from holdfast import Context, IngressError, Service
from holdfast.testing import Engine, HandlerFailed


async def test_only_a_wait_fails_and_the_status_has_the_reason() -> None:
    service = Service("shop")

    @service.handler
    async def order(ctx: Context) -> None:
        raise KeyError("bug")

    async with Engine([service]) as engine:
        handle = await engine.send(order)
        await engine.advance("3d")
        with pytest.raises(IngressError, match="has no result yet"):
            await handle.output()
        info = await handle.status()
        assert info.status == "paused"
        assert "KeyError" in str(info.last_failure)
        with pytest.raises(HandlerFailed, match="KeyError"):
            await handle.result()
