"""The resources that are open in this process; see `holdfast.resources`."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager
from contextvars import Context
from typing import Any, cast

from holdfast._sdk_logger import SdkLogger
from holdfast._values.annotations import signature_of
from holdfast._values.hints import plain_function
from holdfast.resources import Needed, Provider

logger = SdkLogger()


class OpenResources:
    def __init__(self, loop: asyncio.AbstractEventLoop, overrides: Mapping[Provider, Provider] | None = None) -> None:
        """``overrides`` maps providers to their replacements."""
        self._loop = loop
        self._overrides = overrides or {}
        self._open: dict[Provider, _Resource] = {}  # in the order in which they were opened

    async def of(self, needed: Mapping[str, Provider]) -> dict[str, Any]:
        """Return the resources by parameter name, opening them if needed. A provider that raises is retried later."""
        return {name: await self._get(provider) for name, provider in needed.items()}

    async def _get(self, provider: Provider) -> Any:
        resource = self._open.get(provider)
        if resource is None:
            resource = self._open[provider] = _Resource(self._loop, self._overrides.get(provider, provider))
        try:
            return await asyncio.shield(resource.ready)
        except Exception:
            if self._open.get(provider) is resource:
                del self._open[provider]
            raise

    async def close(self) -> None:
        """Close all resources in reverse order of opening."""
        while self._open:
            _, resource = self._open.popitem()
            await resource.close()


class _Resource:
    """A resource that one task both opens and closes, as some context managers require."""

    def __init__(self, loop: asyncio.AbstractEventLoop, provider: Provider) -> None:
        self.ready: asyncio.Future[Any] = loop.create_future()
        self._provider = provider
        self._closing = asyncio.Event()
        # Use an empty context: the resource does not belong to the invocation that first needed it.
        self._task = loop.create_task(self._hold(), name=f"resource {provider!r}", context=Context())

    async def close(self) -> None:
        self._closing.set()
        await asyncio.wait((self._task,))
        error = self._task.exception()
        if error is not None:
            logger.warning("closing %r failed", self._provider, exc_info=error)

    async def _hold(self) -> None:
        try:
            made = self._provider()
            if isinstance(made, AbstractAsyncContextManager):
                async with cast("AbstractAsyncContextManager[Any]", made) as value:
                    self.ready.set_result(value)
                    await self._closing.wait()
            else:
                self.ready.set_result(await made if inspect.isawaitable(made) else made)
        except Exception as error:
            if self.ready.done():
                raise
            self.ready.set_exception(error)


def needs_resources(function: Any) -> bool:
    """Return whether any of the function's parameters defaults to a resource."""
    plain = plain_function(function)
    positional: tuple[Any, ...] = getattr(plain, "__defaults__", None) or ()
    by_name: dict[str, Any] = getattr(plain, "__kwdefaults__", None) or {}
    return any(isinstance(default, Needed) for default in (*positional, *by_name.values()))


def needed_by(function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Provider]:
    """Return the providers for the resource parameters that ``args`` and ``kwargs`` do not fill."""
    if not needs_resources(function):
        return {}
    signature = signature_of(function)
    given = signature.bind_partial(*args, **kwargs).arguments
    return {
        name: parameter.default.provider
        for name, parameter in signature.parameters.items()
        if isinstance(parameter.default, Needed) and name not in given
    }
