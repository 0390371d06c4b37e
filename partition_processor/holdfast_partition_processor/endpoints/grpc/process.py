"""One process of an endpoint: its session, and the back-off for reconnecting."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Protocol

from holdfast_partition_processor.endpoints.address import SLOW_KEEPALIVE_MS, ProcessAddress
from holdfast_partition_processor.endpoints.grpc.session import EndpointSession, SessionFailed, SessionOptions
from holdfast_proto.system.back_off import BackOff

logger = logging.getLogger(__name__)

_PINGED_TOO_OFTEN = "too many pings"  # gRPC's words; it has no status code for this
PROXY_WARNING_INTERVAL_SECONDS = 60.0
"""A proxy's size limit can cut a busy session many times a second."""


class ProcessOwner(Protocol):
    """The interface that a process needs from its endpoint."""

    @property
    def in_use(self) -> bool:
        """Whether a session is needed, because callers are waiting or the endpoint's other processes have streams."""
        ...

    def on_up(self, process: EndpointProcess) -> None: ...
    def on_capacity(self) -> None: ...

    def on_unreachable(self, process: EndpointProcess, message: str) -> None:
        """Handle a failed connection attempt."""

    def on_down(self, process: EndpointProcess, lost: bool) -> None:
        """Handle the end of a session, after its streams were notified. ``lost`` means that we did not end it."""


class EndpointProcess:
    """Maintains the session with one process, reconnecting with jittered exponential back-off while it is needed."""

    def __init__(
        self, place: ProcessAddress, node: str, options: SessionOptions, rng: random.Random, owner: ProcessOwner
    ) -> None:
        self.place = place
        self.session: EndpointSession | None = None
        self.listed = True
        """Whether the endpoint's address still resolves to this process. If not, it gets no new streams."""
        self.unreachable = False
        """Whether a connection attempt has failed since the current callers started waiting."""
        self._node = node
        self._options = options
        self._rng = rng
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._connecting: asyncio.Task[None] | None = None
        self._live: set[EndpointSession] = set()  # the session, and those that used up their ids but still have streams
        self._releasing: set[asyncio.Task[None]] = set()
        self._back_off = BackOff(options.back_off_initial_s, options.back_off_max_s)
        self._keepalive_ms = options.keepalive_ms
        self._not_before = 0.0  # loop time of the next connection attempt
        self._warn_not_before = 0.0  # loop time of the next warning about a proxy
        self._closed = False

    @property
    def streams(self) -> int:
        return sum(session.load for session in self._live)

    @property
    def must_wait(self) -> bool:
        """Whether the back-off before the next connection attempt is still running."""
        return self._loop.time() < self._not_before

    @property
    def is_on_first_try(self) -> bool:
        """Whether a connection is being made, and none has failed since the current callers started waiting."""
        return self._connecting is not None and not self.unreachable

    def connect_soon(self) -> None:
        """Start connecting, unless a usable session exists or is being established."""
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
                        self.place, self._node, self._options, self._keepalive_ms, self._owner.on_capacity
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
        self._not_before = self._loop.time() + self._back_off.next_pause(jitter=self._rng.uniform(0.5, 1.5))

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
            self._back_off.reset()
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
        """Mark the process as unlisted. Its running streams may finish, and its session closes once it is idle."""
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
