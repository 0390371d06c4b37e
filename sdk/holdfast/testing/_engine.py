"""`Engine`, the public interface of `holdfast.testing`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextvars import copy_context
from datetime import UTC, datetime
from typing import Literal, TypedDict, Unpack

from holdfast._registration import ServiceBase
from holdfast.client import DEFAULT_TIMEOUT, Client
from holdfast.codec import Codec
from holdfast.interceptor import Interceptor
from holdfast.resources import Provider
from holdfast.retry_policy import Duration, to_ms
from holdfast.testing._driver import EngineConnection, EngineDriver
from holdfast_proto.system.wall_clock import wall_clock_ms

UNWINDING_ITERATIONS = 3
"""Number of loop iterations that cancelled steps get to finish."""


class EngineOptions(TypedDict, total=False):
    """The options of an `Engine`."""

    replay: Literal["always", "never"]
    """Whether a handler starts again from its journal after each await. Default: always."""
    crash_rate: float
    """The share of steps after which the app crashes, before their result is recorded. Default: 0."""
    seed: int
    """Random seed for ``crash_rate`` and for the jitter of retries. Default: 0."""
    resources: Mapping[Provider, Provider]
    """Replacements for the providers passed to `needs`, as in ``{database: fake_database}``."""
    interceptors: Iterable[Interceptor]
    """Interceptors for all handlers and steps, as for `serve`."""
    codec: Codec | None
    """The codec of both the app and the client."""
    start: datetime
    """The initial time of the engine's clock. Default: the real time."""
    timeout: Duration | None
    """The default timeout of calls, as for `Client`. It counts real time."""


class Engine(Client):
    """A `Client` that is connected to its own node and app, which run in this process on a virtual clock.

    A cancelled invocation waits for its steps for only 3 seconds on this engine.
    """

    def __init__(self, services: Iterable[ServiceBase], **options: Unpack[EngineOptions]) -> None:
        """Start the engine, inside a running event loop. Raises DefinitionError for services that can't be served, and
        TypeError for an unknown option."""
        known = EngineOptions.__optional_keys__
        if unknown := ", ".join(repr(name) for name in options if name not in known):
            raise TypeError(f"Engine has no option {unknown}; its options are {', '.join(sorted(known))}")
        replay, crash_rate = options.get("replay", "always"), options.get("crash_rate", 0.0)
        if replay not in ("always", "never"):
            raise ValueError(f'replay must be "always" or "never", not {replay!r}')
        if not 0.0 <= crash_rate <= 1.0:
            raise ValueError(f"crash_rate must be from 0 to 1, not {crash_rate!r}")
        start = options.get("start")
        self._driver = copy_context().run(  # As with `serve`, the app keeps the variables with which it starts.
            EngineDriver,
            services,
            started_ms=wall_clock_ms() if start is None else int(start.timestamp() * 1000),
            replays=replay == "always",
            crash_rate=crash_rate,
            seed=options.get("seed", 0),
            resources=options.get("resources", {}),
            interceptors=options.get("interceptors", ()),
            codec=options.get("codec"),
        )
        super().__init__(
            timeout=options.get("timeout", DEFAULT_TIMEOUT),
            codec=options.get("codec"),
            connection=EngineConnection(self._driver),
        )

    @property
    def now(self) -> datetime:
        """The engine's time (UTC)."""
        return datetime.fromtimestamp(self._driver.clock.now_ms() / 1000, UTC)

    async def advance(self, duration: Duration) -> None:
        """Advance time by a duration such as ``"3d"``, and run everything that is due by then."""
        await self._driver.advance(to_ms(duration))

    async def settle(self) -> None:
        """Run until all remaining work waits for time or for the test."""
        await self._driver.settle()

    async def deploy(self, services: Iterable[ServiceBase], *, take_over: bool = False) -> None:
        """Serve new code from now on. In-flight invocations keep their code until a checkpoint; with ``take_over`` they
        move to the new code, which must then match their journals: see `Context.patched`. Raises DefinitionError.
        """
        self._driver.deploy(services, take_over)
        await self._unwind()

    async def crash(self, part: Literal["app", "node"] = "app") -> None:
        """Kill the app or the node as kill -9 does, and restart it. Only the app's crash loses the running steps."""
        if part == "app":
            self._driver.app.crash()
        else:
            self._driver.crash_node()
        await self._unwind()

    async def _unwind(self) -> None:
        for _ in range(UNWINDING_ITERATIONS):
            await asyncio.sleep(0)

    def end(self) -> None:
        """Close the engine synchronously, for fixtures that can't await."""
        self._driver.close()
