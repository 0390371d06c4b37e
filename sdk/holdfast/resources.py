"""Resources that are injected into steps: a pool of database connections, an HTTP client, a model in memory.

::

    @asynccontextmanager
    async def database() -> AsyncGenerator[Pool]:
        async with create_pool("postgresql://...") as pool:
            yield pool

    async def charge(order: Order, db: Pool = needs(database)) -> str:
        ...

    await ctx.run(charge, order)

The function that opens a resource is its *provider*.

A resource is opened when the first step needs it, shared by all steps of the process, and closed when the process
stops. If it can't be opened, the step fails and is retried. Tests pass a substitute as an argument, or give the engine
another provider.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeVar, overload

T = TypeVar("T")

Provider = Callable[[], Any]


class Needed:
    """The placeholder that `needs` returns. It is replaced by the resource when the step runs."""

    __slots__ = ("provider",)

    def __init__(self, provider: Provider) -> None:
        self.provider = provider

    def __repr__(self) -> str:
        return f"needs({getattr(self.provider, '__qualname__', self.provider)})"


@overload
def needs(provider: Callable[[], AbstractAsyncContextManager[T]], /) -> T: ...
@overload
def needs(provider: Callable[[], Awaitable[T]], /) -> T: ...
@overload
def needs(provider: Callable[[], T], /) -> T: ...
def needs(provider: Provider, /) -> Any:
    """Use as a parameter's default to inject a resource into a step. ``provider`` creates it, on the process's event
    loop: it returns the resource, an awaitable of it, or an async context manager, which is exited when the process
    stops."""
    if not callable(provider):
        raise TypeError(f"needs() takes a function that creates the resource, got {provider!r}")
    return Needed(provider)
