"""One process of an endpoint: its session, and when to try to have one again."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Protocol

from holdfast_partition_processor.endpoints.address import SLOW_KEEPALIVE_MS, ProcessAddress
from holdfast_partition_processor.endpoints.grpc.session import EndpointSession, SessionFailed, SessionOptions

logger = logging.getLogger(__name__)

_PINGED_TOO_OFTEN = "too many pings"  # gRPC's words; it has no status code for this
PROXY_WARNING_INTERVAL_SECONDS = 60.0
"""A proxy's size limit can cut a busy session many times a second."""


class ProcessOwner(Protocol):
    """The endpoint."""

    @property
    def in_use(self) -> bool:
        """Whether a session is worth having: somebody waits, or others of the endpoint have work."""
        ...

    def on_up(self, process: EndpointProcess) -> None: ...
    def on_room(self) -> None: ...

    def on_unreachable(self, process: EndpointProcess, message: str) -> None:
        """A try to connect has failed."""

    def on_down(self, process: EndpointProcess, lost: bool) -> None:
        """The session is over, its streams know it already. ``lost``: we did not end it."""


class EndpointProcess:
    """See the module."""

    def __init__(
        self, place: ProcessAddress, node: str, options: SessionOptions, rng: random.Random, owner: ProcessOwner
    ) -> None:
        self.place = place
        self.session: EndpointSession | None = None
        self.listed = True
        """Whether it is still among those that the address stands for: else it gets no new streams."""
        self.unreachable = False
        """A try to connect has failed since somebody began to wait."""
        self._node = node
        self._options = options
        self._rng = rng
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._connecting: asyncio.Task[None] | None = None
        self._live: set[EndpointSession] = set()  # the session, and those that used up their ids but still have streams
        self._releasing: set[asyncio.Task[None]] = set()
        self._failures = 0  # in a row
        self._keepalive_ms = options.keepalive_ms
        self._not_before = 0.0  # loop time of the next try to connect
        self._warn_not_before = 0.0  # loop time of the next warning about a proxy
        self._closed = False

    @property
    def streams(self) -> int:
        return sum(session.load for session in self._live)

    @property
    def must_wait(self) -> bool:
        """Until the next try to connect."""
        return self._loop.time() < self._not_before

    def connect_soon(self) -> None:
        """Unless there is a session, or it is being made."""
        session = self.session
        if session is not None and session.mux.exhausted:
            self.session = session = None
        if session is None and self._connecting is None and not self._closed:
            self._connecting = self._loop.create_task(self._connect())

    async def _connect(self) -> None:
        try:
            while self.session is None and self.listed and self._owner.in_use:
                await asyncio.sleep(max(0.0, self._not_before - self._loop.time()))
                try:
                    session = await EndpointSession.connect(
                        self.place, self._node, self._options, self._keepalive_ms, self._owner.on_room
                    )
                except SessionFailed as error:
                    self._count_failure()
                    self.unreachable = True
                    self._owner.on_unreachable(self, str(error))
                else:
                    self._use(session)
            if not self.listed:
                self.retire()
        finally:
            self._connecting = None

    def _use(self, session: EndpointSession) -> None:
        logger.info("session with endpoint %s (%s) is up", self.place.name, session.mux.peer_name)
        self.session = session
        self.unreachable = False
        self._live.add(session)
        session.start(self._on_session_end)
        self._owner.on_up(self)

    def _count_failure(self) -> None:
        options = self._options
        pause = min(options.back_off_initial_s * 2 ** min(self._failures, 16), options.back_off_max_s)
        self._failures += 1
        self._not_before = self._loop.time() + pause * (0.5 + self._rng.random())

    def _on_session_end(self, session: EndpointSession, message: str) -> None:
        if session.proxy_suspected and self._loop.time() >= self._warn_not_before:
            self._warn_not_before = self._loop.time() + PROXY_WARNING_INTERVAL_SECONDS
            logger.warning("%s; its attempts will be retried", message)
        else:
            logger.info("%s", message)
        if _PINGED_TOO_OFTEN in message.lower().replace("_", " ") and self._keepalive_ms < SLOW_KEEPALIVE_MS:
            self._keepalive_ms = SLOW_KEEPALIVE_MS
            advice = "set grpc.http2.min_ping_interval_without_data_ms there, or a dead connection is found late"
            logger.warning("endpoint %s does not allow keepalive pings; %s", self.place.name, advice)
        if self._loop.time() - session.started_at >= self._options.proven_after_s:
            self._failures = 0
        else:
            self._count_failure()
        self._live.discard(session)
        release = self._loop.create_task(session.closed())
        self._releasing.add(release)
        release.add_done_callback(self._releasing.discard)
        if self.session is session:
            self.session = None
            self._owner.on_down(self, session.lost)

    def retire(self) -> None:
        """It is no longer listed: what runs there may end, then the session is closed for being idle."""
        self.listed = False
        if self.session is not None and not self.streams:
            self.session.end(f"{self.place.name} is no longer among the addresses of its endpoint")

    async def close(self, message: str) -> None:
        self._closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.gather(self._connecting, return_exceptions=True)
        for session in list(self._live):
            session.end(message)
        await asyncio.gather(*self._releasing)
