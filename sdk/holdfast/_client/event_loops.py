"""Creates the event loops of the blocking clients' threads."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from contextvars import Context
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVarTuple

Args = TypeVarTuple("Args")
_Loop = asyncio.SelectorEventLoop if TYPE_CHECKING else object
STDERR = 2
LIBUV_DESCRIPTORS = 16
"""About twice as many as its first loop opens."""


class _Tolerance(_Loop):
    """Makes an event loop drop callbacks which arrive after it was closed.

    All loops of a process share gRPC's completion queue. An operation that a closing client has cancelled may complete
    later, and another client's loop then hands that completion to this one. An exception would end in that loop."""

    def call_soon_threadsafe(
        self, callback: Callable[[*Args], object], *args: *Args, context: Context | None = None
    ) -> asyncio.Handle:
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if not self.is_closed():
                raise
            return asyncio.Handle(callback, args, self)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        """All loops also watch that queue's socket. In grpcio 1.78, the loop that reads it second raises."""
        is_from_grpc = "PollerCompletionQueue" in context.get("message", "")
        if not (is_from_grpc and isinstance(context.get("exception"), BlockingIOError)):
            super().default_exception_handler(context)


@cache
def _tolerant(base: type[asyncio.AbstractEventLoop]) -> type[asyncio.AbstractEventLoop]:
    return type("TolerantLoop", (_Tolerance, base), {})


def plain_loop() -> asyncio.AbstractEventLoop:
    """Return a loop of asyncio, on which users' code may run too."""
    return _tolerant(asyncio.SelectorEventLoop)()


def fast_loop() -> asyncio.AbstractEventLoop:
    """Return a loop of uvloop where that is installed and safe. It saves a seventh of the CPU of a lone request."""
    if "gevent.monkey" in sys.modules or not _has_descriptors_for_libuv():
        return plain_loop()
    try:
        import uvloop
    except ImportError:
        return plain_loop()
    return _tolerant(uvloop.Loop)()


def _has_descriptors_for_libuv() -> bool:
    """libuv aborts the process if it lacks descriptors, or gets that of a standard stream which a daemon has closed."""
    taken: list[int] = []
    try:
        while len(taken) < LIBUV_DESCRIPTORS:
            taken.append(os.open(os.devnull, os.O_RDONLY))
    except OSError:
        return False
    finally:
        for descriptor in taken:
            os.close(descriptor)
    return min(taken) > STDERR
