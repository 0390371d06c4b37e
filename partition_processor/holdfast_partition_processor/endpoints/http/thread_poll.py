"""Asks an app that is served over HTTP when the threads that its steps have left behind have ended.

A session belongs to one process, but a request may reach any process behind the address. So the response of each
attempt names its process, and the question is repeated until that one answers::

    POST {uri}/threads ─▶ THREADS_ENDED      the poll ends
                          THREADS_RUN        the process has waited for a few seconds; ask again
                          OTHER_PROCESS      ask again, if possible on another connection

Keeping the attempt's own response open would be simpler. But behind a proxy that buffers responses, a thread that
hangs would then hold back the attempt's results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple, Protocol

from holdfast_partition_processor.endpoints.http.client import Exchange, Link, LinkUser, OwnLink
from holdfast_proto.features.http_binding import OTHER_PROCESS, PROCESS_HEADER, THREADS_ENDED, THREADS_RUN
from holdfast_proto.http2 import Head, Receiver, StreamLost
from holdfast_proto.journal.framing import DETACHED_STEP_MS
from holdfast_proto.system.back_off import BackOff

SILENT_SECONDS_MAX = DETACHED_STEP_MS / 1000
"""A process that has not answered for this long counts as lost."""
UNTOLD_SECONDS_MAX = 5.0
"""The same for an `UnansweredRequest` in request-response mode, where only the reset tells the app of the kill. Behind
a proxy that buffers responses, a killed step runs on for this long."""
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.01, 0.5
_MAY_PASS = frozenset({OTHER_PROCESS, 408, 429, 502, 503, 504})
"""After any other status, asking again would not help. A gateway may not know the route, for example."""


class PolledTarget(Protocol):
    def connect(self, user: LinkUser) -> None: ...
    def withdraw(self, user: LinkUser) -> None: ...
    def threads_head(self) -> tuple[bytes, list[tuple[bytes, bytes]]]:
        """Return the path and the headers of a request about threads."""
        ...


class AppProcess(NamedTuple):
    """One of the processes behind the address of an HTTP endpoint."""

    target: PolledTarget
    id: bytes
    link: Link | None
    """The connection on which it has responded. Without a proxy in between, that leads to it again."""


class UnansweredRequest:
    """The request of an attempt that was killed before its response arrived.

    A thread may run already, and only the response names its process. So the request is reset after that has begun.
    """

    def __init__(self, exchange: Exchange, is_bidirectional: bool) -> None:
        self._exchange = exchange
        self._is_bidirectional = is_bidirectional
        self._on_answered: Callable[[AppProcess | None], None] | None = None  # from `wait` until `close`
        self._deadline: asyncio.TimerHandle | None = None

    def wait(self, on_answered: Callable[[AppProcess | None], None]) -> None:
        """Call ``on_answered`` once, unless `close` comes first, with the process if one can be asked."""
        self._on_answered = on_answered
        seconds = SILENT_SECONDS_MAX if self._is_bidirectional else UNTOLD_SECONDS_MAX
        self._deadline = asyncio.get_running_loop().call_later(seconds, self.answered, None)
        if self._is_bidirectional:
            self._exchange.send(b"", True)  # This stops the handler as a reset would, but the app still responds.

    def answered(self, process: AppProcess | None) -> None:
        if (on_answered := self._on_answered) is not None:
            self.close()
            on_answered(process)

    def close(self) -> None:
        self._on_answered = None
        if self._deadline is not None:
            self._deadline.cancel()
        self._exchange.reset()


class ThreadPoll(Receiver):
    """``request`` returns the WatchThreads message for each request. ``on_ended`` is called once, unless `close` comes
    first, with whether the process has confirmed the end of the threads."""

    def __init__(self, process: AppProcess, request: Callable[[], bytes], on_ended: Callable[[bool], None]) -> None:
        self._process = process
        self._request = request
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._link = process.link  # The connection to try first; while a request is open, its connection.
        self._exchange: Exchange | None = None  # while a request is open
        self._status = 0  # of the latest response
        self._back_off = BackOff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
        self._next = self._loop.call_later(0, self._ask)
        self._deadline = self._loop.call_later(SILENT_SECONDS_MAX, self._end, False)

    def close(self) -> None:
        self._next.cancel()
        self._deadline.cancel()
        self._process.target.withdraw(self)
        self._abandon_request()

    def _end(self, is_confirmed: bool) -> None:
        self.close()
        self._on_ended(is_confirmed)

    def _abandon_request(self) -> None:
        exchange, self._exchange = self._exchange, None
        if exchange is not None:
            exchange.reset()

    def _ask(self) -> None:
        if isinstance(self._link, OwnLink) and self._link.has_capacity:
            self.connected(self._link)
        else:
            self._process.target.connect(self)

    def _ask_again(self) -> None:
        self._next = self._loop.call_later(self._back_off.next_pause(), self._ask)

    def _ask_elsewhere(self) -> None:
        self._abandon_request()  # With HTTP/1 this closes the connection, so the next may reach another process.
        self._link = None
        self._ask_again()

    # ------------------------------------------------------------ LinkUser

    def connected(self, link: Link) -> None:
        path, fields = self._process.target.threads_head()
        fields = [*fields, (PROCESS_HEADER, self._process.id)]
        self._link, self._status = link, 0
        self._exchange = link.request(b"POST", path, fields, self, self._request(), True)

    def unreachable(self, message: str) -> None:
        self._end(False)

    # ------------------------------------------------------------ the response

    def on_head(self, head: Head, ended: bool) -> None:
        # A catch-all route or a proxy may respond with any status, but only the process repeats its id.
        is_own = head.headers.get(PROCESS_HEADER) == self._process.id
        if is_own and head.status in (THREADS_ENDED, THREADS_RUN):
            self._status = head.status
            self.on_data(b"", ended)
        elif head.status in _MAY_PASS:
            self._ask_elsewhere()
        else:
            self._end(False)

    def on_data(self, data: bytes, ended: bool) -> None:
        if self._exchange is None:
            return
        if not ended:
            self._exchange.consumed(len(data))
            return
        self._exchange = None
        if self._status == THREADS_ENDED:
            self._end(True)
        else:
            self._deadline.cancel()
            self._deadline = self._loop.call_later(SILENT_SECONDS_MAX, self._end, False)
            self._back_off.reset()
            self._ask_again()

    def on_trailers(self, head: Head) -> None:
        self.on_data(b"", True)

    def on_lost(self, error: StreamLost) -> None:
        if self._exchange is not None:
            self._exchange = None
            self._ask_elsewhere()
