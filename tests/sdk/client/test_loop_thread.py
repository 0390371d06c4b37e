"""The event loop behind the clients for programs without asyncio."""

import asyncio

from holdfast._client.loop_thread import LoopThread


def test_a_completion_that_arrives_after_the_client_was_closed_is_dropped():
    async def running_loop():
        return asyncio.get_running_loop()

    thread, called = LoopThread(), []
    loop = thread.run(running_loop())
    thread.stop()
    loop.call_soon_threadsafe(called.append, "late")
    assert loop.is_closed()
    assert called == []
