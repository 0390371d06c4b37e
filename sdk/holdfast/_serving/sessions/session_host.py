"""Runs an app's sessions on gRPC calls, and drains them. Either side may have started a call: see the two subclasses,
`Servicer` for an endpoint that nodes dial, and `Connector` for a worker.
"""

from __future__ import annotations

import asyncio
import os
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from math import inf
from weakref import WeakSet

from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.steps.model.interruption import Interrupted
from holdfast._handler.steps.model.step import RUNNING, Step
from holdfast._handler.steps.process.left_behind import close_without_threads
from holdfast._sdk_logger import SdkLogger
from holdfast._serving.drain_watch import DrainWatch
from holdfast._serving.protocol import STEP_HEARTBEAT_SECONDS
from holdfast._serving.schedule_inputs import with_encoded_inputs
from holdfast._serving.sessions.hung_drain import HungDrain
from holdfast._serving.sessions.invitations import Invitations
from holdfast._serving.sessions.link_sharing import LinkSharing
from holdfast._serving.sessions.readiness import ReceivedReport, find_failure
from holdfast._serving.sessions.session import Handlers, Session
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.http2 import Http2Protocol
from holdfast_proto.sessions.grpc_wire import Code, GrpcCall
from holdfast_proto.sessions.session import OldPeer, SessionViolation
from holdfast_proto.version import describe_old_node

logger = SdkLogger()

IDLE_POLL_SECONDS = 0.02
EXIT_POLL_SECONDS = 0.001
"""Replaces `IDLE_POLL_SECONDS` once other processes may continue the work of this one's hung threads."""
CLOSE_SECONDS_MAX = 1.0
"""How long nodes get to receive the last frames at shutdown before their connections are aborted."""
WAY_OUT = "shutdown_deadline limits the wait"
OLD_NODES_MAX = 100
"""Most nodes that are logged for their release. Their names are kept, and any peer can send one."""


class SessionHost(ABC):
    def __init__(self, handlers: Handlers, manifest: ep.DiscoverResponse, environment: AttemptEnvironment) -> None:
        self._handlers = handlers
        self._manifest = with_encoded_inputs(manifest, environment.codec)
        self._environment = environment
        self._sessions: dict[Session, GrpcCall] = {}
        self._reports: dict[Session, ReceivedReport] = {}
        self._connections: set[Http2Protocol] = set()
        self._servers: list[asyncio.AbstractServer] = []
        self._draining = False
        self._is_retiring = False
        self._calls_left: Callable[[], int] | None = None
        self._has_drained = False
        self._old_nodes: set[str] = set()  # Those that were refused for their release, and have had no session since.
        assert environment.capacity is not None
        self._invitations = Invitations(environment.capacity)
        self._hung_drain = HungDrain(environment.steps, self._sessions.keys())
        self._link_sharing = LinkSharing(self._sessions.keys())
        _HOSTS.add(self)
        environment.steps.stalls.watch(self._announce_silence)
        environment.affinity.on_change = self._announce_affinity
        environment.steps.isolation.flush = self._flush
        environment.steps.isolation.expedite = self._expedite

    @property
    def attempts(self) -> int:
        """The number of attempts in all sessions."""
        return sum(session.calls for session in self._sessions)

    @property
    def is_ready(self) -> bool:
        """Whether a node can send it attempts."""
        return not self._draining and (bool(self._servers) or any(session.ready for session in self._sessions))

    def find_failure(self) -> str | None:
        """Return why a worker must not replace others, or None. A session that is being replaced does not count."""
        return find_failure([report for session, report in self._reports.items() if not session.peer_is_draining])

    def expect_retirement(self, calls_left: Callable[[], int]) -> None:
        """Record that another process will replace this one after a number of calls."""
        self._calls_left = calls_left
        self._invitations.expect_retirement()

    def _may_retire(self) -> bool:
        return self._calls_left is not None and self._calls_left() <= self.attempts

    def _keep_report(self, session: Session, report: ep.OutcomeReport) -> None:
        if session in self._sessions:
            self._reports[session] = ReceivedReport(report, asyncio.get_running_loop().time())

    async def retire(self) -> None:
        """Drain without a deadline, while another process takes this one's place."""
        self._is_retiring = True
        try:
            await self.drain(inf, "another process takes the new work")
        finally:
            self._is_retiring = False

    async def drain(self, seconds: float, way_out: str = WAY_OUT) -> None:
        """Take no more work, give the running steps ``seconds`` to finish and be recorded, then end all sessions.

        ``way_out`` is logged with the steps that it waits for."""
        self._draining = True
        steps = self._environment.steps
        self._withhold_steps()
        self._invitations.close()
        for session in list(self._sessions):
            session.drain()
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        watch = DrainWatch(steps, self._open_invocations, way_out, is_routine=self._is_retiring)
        # Polling is simpler than an event per session, because sessions come and go.
        while not await self._is_drained() and loop.time() < deadline:
            watch.review()
            await asyncio.sleep(self._poll_seconds)
        if steps.abandoned.threads and loop.time() < deadline:
            await close_without_threads(steps)  # The end of the sessions passes the threads' keys and permits on.
        self._has_drained = True
        for attempt in [attempt for session in self._sessions for attempt in session]:
            attempt.phase.release_output()
        for step in steps.detached.running_steps():
            _cut_off(step, seconds)
        steps.detached.close()
        steps.stalls.close()
        for server in self._servers:
            server.close()
        for session, call in list(self._sessions.items()):
            session.is_paced = False
            session.close(503, "this endpoint was shut down")
            if session.drain_stays:
                session.send_drain()
            call.protocol.flush()
            self._end_call(call, Code.OK, "")
        for connection in list(self._connections):
            connection.connection.leave()
        deadline = loop.time() + CLOSE_SECONDS_MAX
        while self._connections and loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(self._poll_seconds)
        for connection in list(self._connections):
            connection.abort("this endpoint was shut down")

    async def _is_drained(self) -> bool:
        steps = self._environment.steps
        if steps.hard_limit is not None and steps.hard_limit.must_exit:
            return await self._hung_drain.advance(steps.hard_limit)
        is_busy = any(session.has_unfinished_attempts or session.is_delivering for session in self._sessions)
        return not (is_busy or steps.detached.awaits_adoption)

    def _open_invocations(self) -> list[Invocation]:
        return [attempt.invocation for session in self._sessions for attempt in session]

    @property
    def _poll_seconds(self) -> float:
        return EXIT_POLL_SECONDS if self._hung_drain.is_releasing else IDLE_POLL_SECONDS

    def _withhold_steps(self) -> None:
        self._environment.steps.drain()
        for session in list(self._sessions):
            session.withhold_steps()

    def _flush(self) -> None:
        for session in list(self._sessions):
            session.flush_now()

    def _expedite(self) -> None:
        for session in self._sessions:
            session.expedite()

    def _announce_silence(self, milliseconds: int) -> None:
        for session in list(self._sessions):
            session.announce_silence(milliseconds)

    def _announce_affinity(self, invocation_id: str, is_wanted: bool) -> None:
        """Every node is told, since any of them may come to lead the invocation."""
        for session in self._sessions:
            session.announce_affinity(invocation_id, is_wanted)

    @abstractmethod
    def _end_call(self, call: GrpcCall, code: Code, details: str) -> None:
        """End a session's call from this side."""

    def _run_session(
        self,
        call: GrpcCall,
        on_hello: Callable[[Session], None],
        on_end: Callable[[Code, str], None] | None = None,
    ) -> Session:
        """Run a session for as long as the gRPC call is open. ``on_hello`` is called when the node's hello has been
        accepted. ``on_end`` is called once, with the call's status.

        The session sends nothing until the caller has passed it to `attach_session`. That should wait for ``on_hello``:
        a node that is refused for its release would otherwise open attempts, and count their loss as failures."""
        loop = asyncio.get_running_loop()
        session = Session(self._handlers, self._environment, self._manifest.sdk, siblings=self._sessions.keys())
        session.draining, session.may_retire = self._draining, self._may_retire
        self._sessions[session] = call
        for invocation_id in self._environment.affinity:
            session.announce_affinity(invocation_id, is_wanted=True)
        session.on_invite = partial(self._invitations.answered, session)
        session.on_outcomes = partial(self._keep_report, session)
        session.on_waiting = lambda waiting: self._invitations.announced(
            session, waiting, self._handlers.get((waiting.service, waiting.handler))
        )
        heartbeat = loop.call_later(STEP_HEARTBEAT_SECONDS, lambda: send_heartbeat())

        def receive(flush: bytes) -> None:
            # Handlers run inside this function. It is a loop callback, because they must not run inside a task.
            try:
                was_ready = session.ready
                session.receive(flush)
                if not was_ready and session.ready:
                    self._old_nodes.discard(session.peer_name)
                    on_hello(session)
                    session.report_capacity()
                    if silence_ms := self._environment.steps.stalls.announced_ms:
                        session.announce_silence(silence_ms)  # The next tick would be too late for its first attempt.
            except OldPeer as error:
                refusal = describe_old_node(f"the node {error.peer_name}")
                if error.peer_name not in self._old_nodes and len(self._old_nodes) < OLD_NODES_MAX:
                    self._old_nodes.add(error.peer_name)
                    logger.error("%s", refusal)
                refuse(Code.FAILED_PRECONDITION, refusal)
            except SessionViolation as error:
                logger.warning("session with %s ended: %s", session.peer_name, error)
                refuse(Code.INVALID_ARGUMENT, str(error))

        def refuse(code: Code, details: str) -> None:
            call.protocol.flush()
            self._end_call(call, code, details)
            end(code, details)

        def end(code: Code, details: str) -> None:
            self._reports.pop(session, None)
            if self._sessions.pop(session, None) is None:
                return
            logger.debug("session with %s ended: %s %s", session.peer_name, code.name, details)
            heartbeat.cancel()
            self._invitations.forget(session)
            session.close()
            if on_end is not None:
                on_end(code, details)

        def send_heartbeat() -> None:
            nonlocal heartbeat
            self._link_sharing.watch()
            session.send_heartbeat()
            session.report_capacity()
            heartbeat = loop.call_later(STEP_HEARTBEAT_SECONDS, send_heartbeat)

        call.on_message, call.on_end = receive, end
        return session

    def release_sockets(self) -> None:
        """In a forked child, release the parent's sockets so that they close when the parent exits.

        The descriptors are redirected to /dev/null instead of closed, because the inherited objects still refer to
        them.
        """
        devnull = os.open(os.devnull, os.O_RDWR)
        sockets = [each for server in self._servers for each in getattr(server, "sockets", ())]
        for each in (*sockets, *(connection.socket for connection in self._connections)):
            if each is not None and each.fileno() >= 0:
                os.dup2(devnull, each.fileno(), inheritable=False)
        os.close(devnull)


def _cut_off(step: Step, deadline_seconds: float) -> None:
    """Report a step that outlasts the drain. If its policy limits its executions, this one must count."""
    has_got_ctrl_c = step.execution is not None and step.execution.has_got_ctrl_c
    is_limited = step.retry is not None and step.retry.max_attempts is not None
    counts = step.holder is not None and is_limited and not has_got_ctrl_c
    repetition = "it runs again if the job has an attempt left" if step.invocation.is_job else "it runs again"
    consequence = "its outcome is unknown" if step.policy.at_most_once else repetition
    logger.warning(
        "step %s of %s (%s) is cut off by shutdown_deadline (%g s): %s",
        step.name,
        step.invocation.path,
        step.invocation.id,
        deadline_seconds,
        "that uses up one of its attempts" if counts else consequence,
    )
    if has_got_ctrl_c and step.phase is RUNNING:
        step.cut_off(Interrupted())
    elif counts and step.phase is RUNNING:
        step.cut_off(TimeoutError(f"step {step.name!r} was cut off by shutdown_deadline ({deadline_seconds:g} s)"))


_HOSTS: WeakSet[SessionHost] = WeakSet()


def _after_fork() -> None:
    for host in _HOSTS:
        host.release_sockets()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
