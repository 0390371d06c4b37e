"""Lets an agent's ``wrap_model_call`` and ``wrap_tool_call`` be plain functions, which LangChain can't await.

Such a hook runs in a thread, and whatever it wraps runs on the event loop. Running the whole node synchronously would
exclude async tools and async middleware, and its model call could not be cancelled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Any

from holdfast import TerminalError
from holdfast.adapters import StepThreads, is_in_step
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE

HOOK_THREADS_MIN = 1024
"""A hook keeps its thread while it waits for what it wraps, so this also limits the async calls that have a hook."""
_THREADS = StepThreads("middleware", HOOK_THREADS_MIN)


async def call_plain_hook(middleware: Any, hook: str, request: Any, handler: Callable[[Any], Awaitable[Any]]) -> Any:
    """Call the method ``hook`` of a middleware in place of its async form."""
    if not is_in_step():
        raise TerminalError(
            f'the middleware {middleware.name} wraps a call that has "durable": False, so it must not block: write it '
            f"with `async def`, which in a class is the method a{hook}",
            code=FRAMEWORK_ERROR_CODE,
        )
    blocking = _BlockingHandler(handler)
    try:
        call = partial(getattr(middleware, hook), request, blocking)
        return await asyncio.get_running_loop().run_in_executor(_THREADS, copy_context().run, call)
    finally:
        blocking.close()


class _BlockingHandler:
    """The ``handler`` of a hook in a thread. After `close` it raises CancelledError, so that no retry starts a tool."""

    def __init__(self, handler: Callable[[Any], Awaitable[Any]]) -> None:
        self._handler = handler
        self._loop = asyncio.get_running_loop()
        self._tasks: list[asyncio.Future[Any]] = []
        self._is_closed = False

    def __call__(self, request: Any) -> Any:
        ended: Future[asyncio.Future[Any]] = Future()
        self._loop.call_soon_threadsafe(self._start, request, ended)
        return ended.result().result()

    def _start(self, request: Any, ended: Future[asyncio.Future[Any]]) -> None:
        if self._is_closed:
            ended.set_exception(asyncio.CancelledError())
            return
        self._tasks.append(task := asyncio.ensure_future(self._handler(request)))
        task.add_done_callback(ended.set_result)

    def close(self) -> None:
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
