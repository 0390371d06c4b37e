"""The resources that are open in this process; see `holdfast.resources`."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ContextDecorator,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import Context
from typing import Any, cast

import msgspec

from holdfast._handler.capacity.threads import describe
from holdfast._sdk_logger import SdkLogger
from holdfast._values.annotations import plain_function, signature_of
from holdfast.errors import UsageError
from holdfast.resources import Needed, Provider

logger = SdkLogger()


class Unshared(msgspec.Struct, frozen=True):
    """Stands for a resource that each execution of a step opens and closes for itself."""

    provider: Provider
    is_async: bool


class OpenResources:
    def __init__(self, loop: asyncio.AbstractEventLoop, overrides: Mapping[Provider, Provider] | None = None) -> None:
        """``overrides`` maps providers to their replacements."""
        self._loop = loop
        self._overrides = overrides or {}
        self._open: dict[Provider, _Resource] = {}  # in the order in which they were opened

    async def of(self, needed: Mapping[str, Provider]) -> dict[str, Any]:
        """Return the resources by parameter name, opening them if needed. A provider that raises is retried later.

        The caller must open those that are `Unshared`."""
        return {name: await self._get(provider) for name, provider in needed.items()}

    def if_open(self, provider: Provider) -> Any:
        """Return a resource without opening it, or None."""
        resource = self._open.get(provider)
        if resource is None or not resource.ready.done() or resource.ready.exception() is not None:
            return None
        return resource.ready.result()

    async def _get(self, provider: Provider) -> Any:
        resource = self._open.get(provider)
        if resource is None:
            used = self._overrides.get(provider, provider)
            if inspect.isgeneratorfunction(used):
                return Unshared(contextmanager(used), is_async=False)
            if inspect.isasyncgenfunction(used):
                return Unshared(asynccontextmanager(used), is_async=True)
            resource = self._open[provider] = _Resource(self._loop, used, is_replacement=used is not provider)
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

    def abandon(self) -> None:
        """Leave the resources that are still open to the end of the process."""
        self._open.clear()


class _Resource:
    """A resource that one task both opens and closes, as some context managers require."""

    def __init__(self, loop: asyncio.AbstractEventLoop, provider: Provider, *, is_replacement: bool) -> None:
        self._is_replacement = is_replacement
        self.ready: asyncio.Future[Any] = loop.create_future()
        self._provider = provider
        self._closing = asyncio.Event()
        # Use an empty context: the resource does not belong to the invocation that first needed it.
        self._task = loop.create_task(self._hold(), name=f"resource {provider!r}", context=Context())

    async def close(self) -> None:
        self._closing.set()
        await asyncio.wait((self._task,))
        error: BaseException | None
        try:
            error = self._task.exception()
        except asyncio.CancelledError as cancellation:
            error = cancellation
        if error is not None:
            logger.warning("closing %r failed", self._provider, exc_info=error)

    async def _hold(self) -> None:
        try:
            async with AsyncExitStack() as stack:
                made = self._provider()
                is_async = isinstance(made, AbstractAsyncContextManager) or inspect.isawaitable(made)
                value, is_shared = await self._open(stack, made)
                if is_shared:
                    self.ready.set_result(value)
                    await self._closing.wait()
                    return
            self.ready.set_result(Unshared(self._provider, is_async))
        except Exception as error:
            if self.ready.done():
                raise
            self.ready.set_exception(error)
        except (asyncio.CancelledError, BaseExceptionGroup) as error:
            if self.ready.done():
                raise
            # The steps that wait were not cancelled, so they and their interceptors get an ordinary error.
            failure = RuntimeError(f"the provider {describe(self._provider)} raised {error!r}")
            failure.__cause__ = error
            self.ready.set_exception(failure)
            self.ready.exception()  # If the event loop is ending, no step reads it, which asyncio would log.

    async def _open(self, stack: AsyncExitStack, made: Any) -> tuple[Any, bool]:
        """Return the resource for what the provider has returned, and whether steps share it.

        If a test's replacement returns the same session twice, that is a fixture, and closing it would discard the
        test's rows. In production it may come from a ``scoped_session``, which steps must not share.
        """
        if _needs_await(made) and not _is_session(made := await made):
            return made, True
        if self._is_replacement and _is_session(made):
            again = self._provider()
            again = await again if _needs_await(again) else again
            if again is made:
                return made, True
            await _enter_async(stack, again)
        value = await _enter_async(stack, made)
        return value, not _is_session(value)


def _needs_await(made: object) -> bool:
    return inspect.isawaitable(made) and not isinstance(made, AbstractAsyncContextManager)


def _is_session(value: object) -> bool:
    """Return whether the value is a session of SQLAlchemy. It holds one transaction, so steps can't share it."""
    classes = (("sqlalchemy.orm", "Session"), ("sqlalchemy.ext.asyncio", "AsyncSession"))
    return any(isinstance(value, getattr(sys.modules.get(module), name, ())) for module, name in classes)


def _enter(stack: ExitStack | AsyncExitStack, made: Any) -> Any:
    """Return the resource for what a provider has returned. Other context managers, such as locks, are resources."""
    is_entered = issubclass(made.__class__, ContextDecorator) or _is_session(made)
    return stack.enter_context(made) if is_entered else made


async def _enter_async(stack: AsyncExitStack, made: Any) -> Any:
    if _needs_await(made):
        made = await made
        if not _is_session(made):
            return made
    if isinstance(made, AbstractAsyncContextManager):
        return await stack.enter_async_context(cast("AbstractAsyncContextManager[Any]", made))
    return _enter(stack, made)


def has_unshared(kwargs: Mapping[str, Any]) -> bool:
    return any(type(value) is Unshared for value in kwargs.values())


async def call_with_unshared(
    function: Callable[[dict[str, Any]], Awaitable[Any]], kwargs: Mapping[str, Any], *, only_async: bool = False
) -> Any:
    """Open the `Unshared` resources among ``kwargs`` on the event loop, for as long as ``function`` runs."""
    async with AsyncExitStack() as stack:
        opened = dict(kwargs)
        for name, value in kwargs.items():
            if type(value) is Unshared and (value.is_async or not only_async):
                opened[name] = await _enter_async(stack, value.provider())
        return await function(opened)
    raise _swallowed()


def call_with_unshared_in_thread(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any], on_open: Callable[[], None]
) -> Any:
    """Like `call_with_unshared`, in a step's thread, which may outlive the step's timeout."""
    with ExitStack() as stack:
        opened = {name: _enter(stack, each.provider()) for name, each in kwargs.items() if type(each) is Unshared}
        on_open()
        return function(*args, **{**kwargs, **opened})
    raise _swallowed()


def _swallowed() -> UsageError:
    return UsageError("the provider of a resource has caught the step's exception, and must raise it again")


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
