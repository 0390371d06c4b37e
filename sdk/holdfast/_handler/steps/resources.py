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
        """``overrides`` says what else to call for a provider."""
        self._loop = loop
        self._overrides = overrides or {}
        self._open: dict[Provider, _Resource] = {}  # in the order in which they were opened

    async def of(self, needed: Mapping[str, Provider]) -> dict[str, Any]:
        """Opens what is not open yet. Raises what a provider raises; then the next one who needs it tries again."""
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
        """The last one first."""
        while self._open:
            _, resource = self._open.popitem()
            await resource.close()


class _Resource:
    """Is opened and closed by one task, because some context managers insist on that."""

    def __init__(self, loop: asyncio.AbstractEventLoop, provider: Provider) -> None:
        self.ready: asyncio.Future[Any] = loop.create_future()
        self._provider = provider
        self._closing = asyncio.Event()
        # In a context of its own: it belongs to no invocation, though one was the first to need it.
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
    """Whether some of its parameters are resources, unless they are given."""
    plain = plain_function(function)
    positional: tuple[Any, ...] = getattr(plain, "__defaults__", None) or ()
    by_name: dict[str, Any] = getattr(plain, "__kwdefaults__", None) or {}
    return any(isinstance(default, Needed) for default in (*positional, *by_name.values()))


def needed_by(function: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Provider]:
    """The parameters that are to be filled with resources, unless they are given."""
    if not needs_resources(function):
        return {}
    signature = signature_of(function)
    given = signature.bind_partial(*args, **kwargs).arguments
    return {
        name: parameter.default.provider
        for name, parameter in signature.parameters.items()
        if isinstance(parameter.default, Needed) and name not in given
    }
