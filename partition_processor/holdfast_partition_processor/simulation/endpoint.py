"""The simulated endpoint: the app's process, which runs the handlers for all simulated nodes.

Each running attempt has one stream, with a node's invoker at one end and a `HandlerRun` at the other.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Protocol, cast

from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulation.history import History
from holdfast_log.simulation.process import Process
from holdfast_partition_processor.endpoints.health import EndpointHealth
from holdfast_partition_processor.model.command import Deployment
from holdfast_partition_processor.simulation.handler_run import HandlerRun, RunChecks
from holdfast_partition_processor.simulation.pipe import Pipe
from holdfast_proto.sessions.session import Session, SessionStream, StreamUser

UNREACHABLE = 503
PROBE_SECONDS = 0.1


class Connection(Protocol):
    """An open stream, as far as the endpoint needs it when it crashes."""

    def disconnect(self) -> None:
        """Report to the node that the endpoint's process has ended."""


class Endpoint:
    """The app's process, which can crash and restart. ``latency`` returns the delay of a message, in seconds."""

    def __init__(
        self,
        time: VirtualTime,
        rng: random.Random,
        history: History,
        checks: RunChecks,
        clock_ms: Callable[[], int],
        latency: Callable[[], float],
    ) -> None:
        self.time = time
        self.rng = rng
        self.history = history
        self.checks = checks
        self.clock_ms = clock_ms
        self.latency = latency
        self.is_up = True
        self.suspends = 0.5
        """The probability that a handler suspends immediately when it has to wait."""
        self._streams: dict[Connection, None] = {}

    def sessions(self, process: Process) -> EndpointSessions:
        return EndpointSessions(self, process)

    def accept(self, stream: Connection) -> None:
        self._streams[stream] = None

    def forget(self, stream: EndpointStream) -> None:
        self._streams.pop(stream, None)

    def crash(self) -> None:
        """End the process: all handlers stop, and their nodes see the streams break."""
        self.is_up = False
        streams, self._streams = self._streams, {}
        for stream in streams:
            stream.disconnect()

    def restart(self) -> None:
        self.is_up = True


class EndpointSessions:
    """Implements `invoker.attempt.host.Sessions` and `invoker.queue.absence.Endpoints`, for one process of one node."""

    is_stopping = False

    def __init__(self, endpoint: Endpoint, process: Process) -> None:
        self._endpoint = endpoint
        self._process = process
        self._opening: dict[int, StreamUser] = {}

    def open(self, address: str, user: StreamUser) -> None:
        if self._endpoint.is_up and self._endpoint.rng.random() < 0.5:
            self._opened(user)  # An established session opens the stream synchronously.
            return
        self._opening[id(user)] = user
        self._process.call_later(self._endpoint.latency(), lambda: self._dialled(user))

    def connected(self, address: str) -> tuple[list[Session], bool]:
        """Offer no choice, because the simulated endpoint is one process."""
        return [], False

    def health(self, deployment: Deployment) -> EndpointHealth:
        health = EndpointHealth()
        health.up = self._endpoint.is_up
        return health

    def when_up(self, deployment: Deployment, call: Callable[[], None]) -> None:
        self._process.call_later(
            PROBE_SECONDS, call if self._endpoint.is_up else lambda: self.when_up(deployment, call)
        )

    def is_same_process(self, address: str, one: object, other: object) -> bool:
        return one is other

    def broadcast(self, address: str, call: object, seconds: float, skip: object) -> None:
        """Do nothing: the simulated endpoint has no detached steps, because its steps end with their attempt."""

    def withdraw(self, address: str, user: StreamUser) -> None:
        self._opening.pop(id(user), None)

    def _dialled(self, user: StreamUser) -> None:
        if self._opening.pop(id(user), None) is None:
            return
        if self._endpoint.is_up:
            self._opened(user)
        else:
            user.lost(UNREACHABLE, "the endpoint can't be reached")

    def _opened(self, user: StreamUser) -> None:
        stream = EndpointStream(self._endpoint, self._process, user)
        self._endpoint.accept(stream)
        user.opened(cast(SessionStream, stream))


class EndpointStream:
    """The stream of one attempt, with the node at one end and the handler at the other."""

    id = 1
    """The simulation links a stream to its predecessor directly, not by this number."""
    accepts_successor = True
    session = None
    """Streams are simulated one by one, without the session that carries them."""

    def __init__(
        self, endpoint: Endpoint, process: Process, user: StreamUser, predecessor: HandlerRun | None = None
    ) -> None:
        self._endpoint = endpoint
        self._process = process
        self._user: StreamUser | None = user
        self._to_endpoint = Pipe(endpoint.time, endpoint.latency)
        self._to_node = Pipe(endpoint.time, endpoint.latency)
        self._handler: HandlerRun | None = HandlerRun(endpoint, self.answer, predecessor)

    # ------------------------------------------------------------ the node's end (`session.SessionStream`)

    def open_successor(self, user: StreamUser) -> None:
        stream = EndpointStream(self._endpoint, self._process, user, self._handler)
        self._endpoint.accept(stream)
        user.opened(cast(SessionStream, stream))

    def send(self, frames: bytes) -> None:
        self._to_endpoint.put(lambda: self._arrive(frames))

    def consumed(self, size: int) -> None:
        """Credit is not simulated."""

    def granted(self, size: int) -> None:
        """Credit is not simulated."""

    def settle(self) -> None:
        """Credit is not simulated."""

    def close(self) -> None:
        self._user = None
        self._to_endpoint.put(self._on_node_closed)

    def finish(self, frames: bytes, last: bytes) -> None:
        self.send(frames + last)
        self.close()

    def reset(self, code: int, message: str) -> None:
        self.close()

    # ------------------------------------------------------------ the endpoint's end

    def answer(self, frames: bytes) -> None:
        """Send the handler's frames to the node."""
        self._to_node.put(lambda: self._process.run(lambda: self._received(frames)))

    def disconnect(self) -> None:
        """Report to the node that the endpoint's process has ended."""
        if self._handler is not None:
            self._handler.successor = None
        self._handler = None
        self._to_node.put(lambda: self._process.run(self._lost))

    def _arrive(self, frames: bytes) -> None:
        if self._handler is not None:
            self._handler.receive(frames)

    def _on_node_closed(self) -> None:
        """Cancel the handler if it still runs, because the node has closed the stream."""
        if self._handler is not None:
            self._handler.cancel()
            self._handler = None
        self._endpoint.forget(self)

    def _received(self, frames: bytes) -> None:
        if self._user is not None:
            self._user.received(frames)

    def _lost(self) -> None:
        user, self._user = self._user, None
        if user is not None:
            user.lost(UNREACHABLE, "the endpoint's process ended")
