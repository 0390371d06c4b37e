"""Requests to an app about steps that have no attempt: to cancel them, and to report when their threads have ended.

A thread can't be stopped, so it keeps counting under its limits; see `machine.limits.retained_permits`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from holdfast_partition_processor.invoker.host import Sessions
from holdfast_partition_processor.model.flow import ALL_STEPS
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.framing import DETACHED_STEP_MS, MessageType, encode_frame
from holdfast_proto.identifiers import encode_invocation_id
from holdfast_proto.session import Session, SessionStream

STOP_SECONDS_MAX = DETACHED_STEP_MS / 1000


class ThreadWatches:
    """The open watches of one invoker. A watch is one request to an app to report the end of a step's threads.

    Each watch is a stream of its own, on the session of the attempt, because it may outlast the attempt. ``on_ended``
    is called once for each watch, with its invocation, its step, and whether the app could not be asked.
    """

    def __init__(self, on_ended: Callable[[bytes, int, bool], None]) -> None:
        self._on_ended = on_ended
        self._open: dict[_Watch, None] = {}

    def watch(self, session: Session | None, invocation_id: bytes, step: int) -> None:
        """Start a watch. It ends immediately if the app can't be asked."""
        if session is None or not session.peer.watches_threads or not session.has_capacity:
            self._on_ended(invocation_id, step, True)
            return
        watch = _Watch(invocation_id, step, self._ended)
        self._open[watch] = None
        session.open(watch)

    def close(self, code: int, message: str) -> None:
        """Abandon all watches without reporting them."""
        watches, self._open = self._open, {}
        for watch in watches:
            watch.stream.reset(code, message)

    def _ended(self, watch: _Watch) -> None:
        del self._open[watch]
        self._on_ended(watch.invocation_id, watch.step, not watch.is_answered)


class DetachedStops:
    """Tells the processes of an app to cancel the detached steps that no attempt will adopt.

    A process that is not connected gets the request when it returns, for as long as it would let the steps run.
    """

    def __init__(self, sessions: Sessions, slots: int) -> None:
        self._sessions = sessions
        self._unrecorded_left = slots
        """The previous leader may have opened attempts of which the log shows nothing. They were at the head of its
        queue and held its slots, so the rest of a long queue needs no requests."""
        self._loop = asyncio.get_running_loop()
        self._resumed: dict[bytes, asyncio.TimerHandle] = {}  # By invocation, the expiry of its `resumed` request.

    def ended(self, address: str, invocation: Invocation) -> None:
        """Stop the invocation's steps in all processes."""
        self._sessions.broadcast(address, partial(_stop, invocation), STOP_SECONDS_MAX, skip=None)

    def resumed(self, address: str, invocation: Invocation, session: Session) -> None:
        """Stop its steps in all processes but the one behind ``session``, where an attempt has just been opened."""

        def stop(other: Session) -> None:
            if self._resumed.get(invocation.id) is expiry:
                _stop(invocation, other)

        self.forget(invocation.id)
        if not invocation.has_reached_app:
            if not self._unrecorded_left:
                return
            self._unrecorded_left -= 1
        expiry = self._resumed[invocation.id] = self._loop.call_later(STOP_SECONDS_MAX, self.forget, invocation.id)
        self._sessions.broadcast(address, stop, STOP_SECONDS_MAX, session)

    def forget(self, invocation_id: bytes) -> None:
        """Withdraw the request of `resumed`. After another loss, it could reach the steps that are to be adopted."""
        if (expiry := self._resumed.pop(invocation_id, None)) is not None:
            expiry.cancel()

    def close(self) -> None:
        """Leave it to the next leader where the invocations continue."""
        for invocation_id in list(self._resumed):
            self.forget(invocation_id)


def _stop(invocation: Invocation, session: Session) -> None:
    if session.peer.watches_threads and session.has_capacity:
        session.open(_Watch(invocation.id, ALL_STEPS, lambda watch: None, invocation.created_ms))


class _Watch:
    """Implements `StreamUser`. Any frame from the app ends the watch, and so does the loss of the session."""

    def __init__(
        self, invocation_id: bytes, step: int, on_ended: Callable[[_Watch], None], stop_created_ms: int | None = None
    ) -> None:
        self._stop_created_ms = stop_created_ms
        self.invocation_id = invocation_id
        self.step = step
        self.is_answered = False
        self.stream: SessionStream
        self._on_ended = on_ended

    def opened(self, stream: SessionStream) -> None:
        self.stream = stream
        text = encode_invocation_id(self.invocation_id)
        request = ep.WatchThreads(invocation_id=text, step=self.step, stop_created_at_ms=self._stop_created_ms)
        stream.send(encode_frame(MessageType.WATCH_THREADS, request.SerializeToString()))

    def received(self, data: bytes) -> None:
        self.is_answered = True
        self.stream.close()
        self._on_ended(self)

    def lost(self, code: int, message: str) -> None:
        self._on_ended(self)
