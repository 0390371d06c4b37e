"""Finds out when the threads in LEFT_THREADS have ended, so that the next run may start; see `left_threads`.

A row names its thread's process, so every leader asks in the same way. A lost connection does not end a thread: the
question is repeated when the process returns, and only one that stays away counts as gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.http.endpoints import HttpEndpoints
from holdfast_partition_processor.endpoints.http.thread_poll import AppProcess, ThreadPoll
from holdfast_partition_processor.invoker.attempt.host import Sessions
from holdfast_partition_processor.invoker.takeover.step_search import WITHDRAWN
from holdfast_partition_processor.invoker.takeover.thread_watch import Watch, watch_request
from holdfast_partition_processor.model.action import ThreadLeft
from holdfast_partition_processor.model.command import ThreadEnded
from holdfast_partition_processor.model.features.left_thread import THREAD_WAIT_MS
from holdfast_proto.sessions.session import Session

ABSENT_SECONDS_MAX = 10.0
"""A process without a session for this long counts as gone. One that lives reconnects sooner."""
LINKS_MAX = 256
"""Most processes of HTTP apps whose connection is remembered. All are forgotten when there are more."""


class LeftThreadWatches:
    """The watches of one invoker, at most one for each step and process. ``submit`` proposes their outcomes."""

    def __init__(
        self,
        sessions: Sessions,
        http: HttpEndpoints | None,
        catalog: Callable[[], Catalog],
        submit: Callable[[ThreadEnded], None],
    ) -> None:
        self._sessions = sessions
        self._http = http
        self._catalog = catalog
        self._submit = submit
        self._loop = asyncio.get_running_loop()
        self._open: dict[tuple[bytes, int, str, str], tuple[_SessionWatch | ThreadPoll, asyncio.TimerHandle]] = {}
        self._processes: dict[bytes, AppProcess] = {}

    def remember(self, process: Session | AppProcess | None) -> None:
        """Note the connection on which an HTTP app's process has reported a thread, since it may lead there again."""
        if isinstance(process, AppProcess):
            if len(self._processes) >= LINKS_MAX:
                self._processes.clear()
            self._processes[process.id] = process

    def watch(self, action: ThreadLeft) -> None:
        thread = action.thread
        key = action.id, thread.step, thread.deployment, thread.process
        self._stop(key)

        def ended() -> None:
            self._stop(key)
            self._submit(ThreadEnded(action.id, thread.step, thread.ticket))

        deployment = self._catalog().deployments.get(thread.deployment)
        watch: _SessionWatch | ThreadPoll
        if deployment is not None and deployment.http is None:
            watch = _SessionWatch(self._sessions, deployment.address, action, ended)
        elif deployment is not None and self._http is not None:
            process_id = thread.process.encode()
            known = self._processes.get(process_id)
            process = AppProcess(self._http.target(deployment), process_id, None if known is None else known.link)
            watch = ThreadPoll(process, watch_request(action.id, thread.step).SerializeToString, lambda _: ended())
        else:
            return  # Its deployment is unknown, which says nothing about the thread. The row's timer ends the wait.
        self._open[key] = watch, self._loop.call_later(THREAD_WAIT_MS / 1000, partial(self._stop, key))

    def close(self) -> None:
        for key in list(self._open):
            self._stop(key)

    def _stop(self, key: tuple[bytes, int, str, str]) -> None:
        if key in self._open:
            watch, expiry = self._open.pop(key)
            expiry.cancel()
            watch.close()


class _SessionWatch:
    """Asks the worker that has the thread. The processes of an app with an address have no names, so all are asked."""

    def __init__(self, sessions: Sessions, address: str, action: ThreadLeft, on_ended: Callable[[], None]) -> None:
        self._sessions = sessions
        self._address = address
        self._action = action
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._asked: set[Session] = set()
        self._unanswered: dict[Watch, Session] = {}
        self._is_closed = False
        self._is_searching = True  # A process may yet connect.
        self._has_missed_one = False  # In this search, a session had no room for the question.
        self._timer: asyncio.Handle = self._loop.call_soon(self._search)

    def close(self) -> None:
        self._is_closed = True
        self._timer.cancel()
        while self._unanswered:
            self._unanswered.popitem()[0].stream.reset(WITHDRAWN, "the answer is no longer needed")

    def _search(self) -> None:
        self._is_searching, self._has_missed_one = True, False
        self._timer = self._loop.call_later(ABSENT_SECONDS_MAX, self._end_search)
        self._sessions.broadcast(self._address, self._ask, ABSENT_SECONDS_MAX, skip=None)

    def _end_search(self) -> None:
        self._is_searching = False
        if self._has_missed_one or self._sessions.is_stopping:  # A stopping node admits no workers.
            self._search()
        elif not self._unanswered:
            self._on_ended()

    def _ask(self, session: Session) -> None:
        if self._is_closed or session in self._asked or session.worker_name != self._action.thread.process:
            return
        if not session.has_capacity:
            self._has_missed_one = True
            return
        self._asked.add(session)
        watch = Watch(self._action.id, watch_request(self._action.id, self._action.thread.step), self._question_ended)
        self._unanswered[watch] = session
        session.open(watch)

    def _question_ended(self, watch: Watch) -> None:
        if self._unanswered.pop(watch, None) is None:
            return
        if not watch.is_answered:
            self._timer.cancel()
            self._is_searching = True
            self._timer = self._loop.call_soon(self._search)  # The lost session is still listed now.
        elif self._action.thread.process or not (self._unanswered or self._expects_more()):
            self._on_ended()

    def _expects_more(self) -> bool:
        return self._is_searching and (self._has_missed_one or self._sessions.connected(self._address)[1])
