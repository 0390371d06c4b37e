"""An engine can end while its node waits for a stream's next item."""

import asyncio
import gc

import pytest

from holdfast import Context, RetryPolicy, Service
from holdfast.testing import Engine, HandlerFailed


def test_reading_the_stream_of_a_paused_invocation_leaves_no_error_in_the_log(caplog):
    service = Service("broken")

    @service.handler(retry=RetryPolicy(max_attempts=1))
    async def run(ctx: Context) -> None:
        raise ConnectionError

    async def main():
        async with Engine([service]) as engine:
            handle = await engine.send(run)
            with pytest.raises(HandlerFailed):
                await anext(handle.stream())

    asyncio.run(main())  # It closes the asynchronous generators that are still open.
    gc.collect()
    assert not [record.getMessage() for record in caplog.records if record.name == "asyncio"]
