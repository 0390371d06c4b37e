"""The simulated `Courier`, which delivers outbox messages to the leaders of other partitions.

Each target has one session at a time, in which messages stay in order. When a message fails, the session ends and all
its messages in flight fail too. Only then does the next session start, possibly with another node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from holdfast_log.simulation.process import Process
from holdfast_log.types import LogError, NotLeader
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.command import Ingest
from holdfast_partition_processor.simulation.pipe import Pipe

RESPONSE_TIMEOUT_SECONDS = 1.0
"""How long a session waits for a response before it fails."""


class Receiver(Protocol):
    """A node to which messages can be delivered."""

    process: Process | None

    @property
    def processors(self) -> list[PartitionProcessor]:
        """The node's processors, by partition."""


FindLeader = Callable[[int], Receiver | None]


class SimulatedCourier:
    """The courier of one process."""

    def __init__(self, process: Process, find_leader: FindLeader, delay: Callable[[], float]):
        self._process = process
        self._find_leader = find_leader
        self._delay = delay
        self._sessions: dict[int, _Session] = {}

    def __call__(self, target: int, ingest: Ingest, durable: Callable[[], None], failed: Callable[[], None]) -> None:
        """Send a message. Raises LogError if it certainly was not delivered."""
        session = self._sessions.get(target)
        if session is None:
            session = self._open(target)
        session.send(ingest, durable, failed)

    def _open(self, target: int) -> _Session:
        receiver = self._find_leader(target)
        if receiver is None or receiver.process is None:
            raise NotLeader(target, None)
        session = _Session(
            self._process,
            receiver,
            receiving=receiver.process,
            target=target,
            delay=self._delay,
            over=lambda: self._on_closed(target),
        )
        self._sessions[target] = session
        return session

    def _on_closed(self, target: int) -> None:
        self._sessions.pop(target, None)


class _Session:
    """A simulated connection to one target partition's leader. ``over`` is called when it has failed."""

    def __init__(
        self,
        process: Process,
        receiver: Receiver,
        receiving: Process,
        target: int,
        delay: Callable[[], float],
        over: Callable[[], None],
    ) -> None:
        self._process = process
        self._receiver = receiver
        self._receiving = receiving
        self._target = target
        self._on_closed = over
        self._requests = Pipe(process.time, delay)
        self._responses = Pipe(process.time, delay)
        self._in_flight: dict[int, Callable[[], None]] = {}  # Failure callbacks, by message number.
        self._last = 0
        self._refused = False  # Whether the receiver rejects all further messages.

    def send(self, ingest: Ingest, durable: Callable[[], None], failed: Callable[[], None]) -> None:
        self._last += 1
        number = self._last
        self._in_flight[number] = failed
        self._requests.put(lambda: self._receiving.run(lambda: self._arrive(number, ingest, durable)))
        self._process.call_later(RESPONSE_TIMEOUT_SECONDS, lambda: self._check_timeout(number))

    def _arrive(self, number: int, ingest: Ingest, durable: Callable[[], None]) -> None:
        """Submit the message. Runs in the receiver's process."""
        if self._refused:
            return
        try:
            self._receiver.processors[self._target].submit(
                ingest,
                lambda: self._answer(lambda: self._durable(number, durable)),
                self._refuse,
            )
        except LogError:
            self._refuse()

    def _refuse(self) -> None:
        self._refused = True
        self._answer(self._fail)

    def _answer(self, respond: Callable[[], None]) -> None:
        self._responses.put(lambda: self._process.run(respond))

    # ------------------------------------------------------------ in the sender's process

    def _durable(self, number: int, durable: Callable[[], None]) -> None:
        if self._in_flight.pop(number, None) is not None:
            durable()

    def _check_timeout(self, number: int) -> None:
        if number in self._in_flight:
            self._fail()

    def _fail(self) -> None:
        self._refused = True
        in_flight, self._in_flight = self._in_flight, {}
        self._on_closed()
        for failed in in_flight.values():
            failed()
