"""The app of an engine: what a process that serves handlers is in production, without the process.

Node and app speak the endpoint protocol with each other as ever, flush by flush; only that nothing carries the flushes.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from holdfast._handler.attempt import Surroundings
from holdfast._handler.invocation import Invocation
from holdfast._handler.registration import ServiceBase
from holdfast._handler.resources import OpenResources
from holdfast._handler.steps import Cancellable, Step, StepDone, StepExecutor
from holdfast._handler.telemetry import Telemetry
from holdfast._handler.threads import WorkerThreads
from holdfast._schedule_inputs import with_encoded_inputs
from holdfast._session import Handlers, Session
from holdfast.codec import Codec
from holdfast.discovery import check_services, handlers_of, manifest, sdk_name
from holdfast.interceptor import Interceptor
from holdfast.resources import Provider
from holdfast.testing._clock import EngineClock
from holdfast_log.simulation.process import Process
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.session import Limits, StreamUser
from holdfast_proto.session import Session as NodeSession

HOST, FIRST_PORT = "127.0.0.1", 9080
"""Nobody listens there: addresses are what deployments are known by."""
THREADS_MAX = 64
UNAVAILABLE = 503


class _Served:
    """What the app serves at one address, and the session for it."""

    __slots__ = ("handlers", "node", "session")

    def __init__(self, handlers: Handlers) -> None:
        self.handlers = handlers
        self.session: Session
        self.node: NodeSession


class EngineApp:
    """Implements `invoker.Sessions`."""

    def __init__(
        self,
        clock: EngineClock,
        wake: Callable[[], None],
        *,
        replays: bool,
        crash_rate: float,
        dice: random.Random,
        resources: Mapping[Provider, Provider],
        interceptors: Iterable[Interceptor],
        codec: Codec | None,
        on_failure: Callable[[Invocation, BaseException, Step | None], None],
    ) -> None:
        """Nothing is served before there is a node."""
        self._served: dict[str, _Served] = {}  # by address
        self._replays = replays
        self._interceptors = tuple(interceptors)
        loop = asyncio.get_running_loop()
        self._threads = [EngineThreads(loop, f"holdfast-{what}", wake) for what in ("handler", "step")]
        self.steps = EngineSteps(loop, self._threads[1], clock, lambda step: self._dies(step), resources, wake)
        telemetry = self.steps.watch = Telemetry.installed()
        self._surroundings = Surroundings(
            loop,
            self.steps,
            self._threads[0],
            clock.now_ms,
            on_failure,
            codec,
            telemetry,
            monotonic_ms=clock.now_ms,
            leaves_at_once=replays,
        )
        self._wake = wake
        self._crash_rate = crash_rate
        self._dice = dice
        self._died_at: set[tuple[str, int]] = set()

    def serve(self, services: Iterable[ServiceBase]) -> tuple[ep.DiscoverResponse, str]:
        """Serve them beside what is served already. What a node would discover, and where. Raises DefinitionError."""
        checked = check_services(services)
        answer = with_encoded_inputs(manifest(checked), self._surroundings.codec)
        if self._replays:
            _leave_at_every_await(answer)
        address = f"{HOST}:{FIRST_PORT + len(self._served)}"
        self._served[address] = served = _Served(handlers_of(checked, self._interceptors))
        self._begin_session(served)
        return answer, address

    def take_over(self, address: str) -> None:
        """Serve what is served at ``address`` everywhere, as if all that was older had been replaced."""
        for served in self._served.values():
            served.handlers = self._served[address].handlers
        self.crash()

    def connect(self, process: Process) -> None:
        """Work for the node that ``process`` is."""
        self._process = process
        for served in self._served.values():
            self._begin_session(served)

    def _begin_session(self, served: _Served) -> None:
        served.session = session = Session(served.handlers, self._surroundings, sdk_name(), self._wake)
        served.node = node = NodeSession(Limits(log_level=logging.INFO), self._process.name, self._wake)
        for one, other in ((session, node), (node, session)):
            hello = one.take()
            assert hello is not None, "each side says hello first"
            other.receive(hello)

    def exchange(self) -> bool:
        """Carry what node and app have for each other; False when there was nothing."""
        moved = False
        for served in list(self._served.values()):
            node, session = served.node, served.session
            while (to_app := node.take()) is not None:
                session.receive(to_app)
                moved = True
            while (to_node := session.take()) is not None:
                self._process.run(partial(node.receive, to_node))
                moved = True
        return moved

    def show_life(self) -> None:
        """For steps that wait to be tried again, before time goes on; while one runs, it doesn't."""
        for served in self._served.values():
            served.session.show_life()

    @property
    def rests(self) -> bool:
        """No step runs, and no handler's thread."""
        return not self.steps.running and all(served.session.resting for served in self._served.values())

    def disconnect(self) -> None:
        """Leave what was begun for the node: handlers unwind, and running steps wait for the next attempt."""
        for served in self._served.values():
            served.session.close()

    def crash(self) -> None:
        """What handlers and steps were doing is lost, and the node notices."""
        self.disconnect()
        self._surroundings.steps.detached.stop_all()
        self.cut_sessions()

    def cut_sessions(self) -> None:
        """Replace the sessions, as after a proxy has cut them."""
        self.disconnect()
        process, lost = self._process, [served.node for served in self._served.values()]
        self.connect(process)
        for node in lost:
            process.run(partial(node.fail, UNAVAILABLE, "the app crashed"))
        self._wake()

    def close(self) -> None:
        self.disconnect()
        self._surroundings.steps.detached.stop_all()
        for threads in self._threads:
            threads.close()

    def _dies(self, step: Step) -> bool:
        """Whether the app crashes now that ``step`` has run, before anybody knows; at most once for each."""
        which = (step.invocation.id, step.completion_id)
        if which in self._died_at or self._dice.random() >= self._crash_rate:
            return False
        self._died_at.add(which)
        self.crash()
        return True

    # ------------------------------------------------------------ Sessions

    def open(self, address: str, user: StreamUser) -> None:
        self._served[address].node.open(user)

    def broadcast(self, address: str, call: Callable[[NodeSession], None], seconds: float, skip: object) -> None:
        if skip is None:
            call(self._served[address].node)

    def withdraw(self, address: str, user: StreamUser) -> None:
        """Nobody waits here."""


class EngineThreads(WorkerThreads):
    """Says when a thread has something to tell. A handler's may just have come to rest, with nothing to send: then time
    may go on now."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str, told: Callable[[], None]) -> None:
        super().__init__(loop, name, THREADS_MAX)
        self._told = told

    def _drain(self) -> None:
        super()._drain()
        self._told()


class EngineSteps(StepExecutor):
    """Knows which steps run, and lets those that failed wait on the engine's clock."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        threads: WorkerThreads,
        clock: EngineClock,
        dies: Callable[[Step], bool],
        resources: Mapping[Provider, Provider],
        wake: Callable[[], None],
    ) -> None:
        super().__init__(loop, threads, OpenResources(loop, resources))
        self._wake = wake
        self.running: dict[Step, None] = {}
        self._clock = clock
        self._dies = dies

    def now_ms(self) -> int:
        return self._clock.now_ms()

    def start(self, step: Step, done: StepDone) -> None:
        def finished(step: Step, value: Any, error: BaseException | None) -> None:
            self.running.pop(step, None)
            if not self._dies(step):
                done(step, value, error)
            self._wake()  # also when nobody is told, as when the step is to be tried again: time may go on now

        self.running[step] = None
        super().start(step, finished)

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Cancellable:
        return self._clock.call_later(delay_ms, callback)

    def cancel(self, step: Step) -> None:
        self.running.pop(step, None)
        super().cancel(step)


def _leave_at_every_await(answer: ep.DiscoverResponse) -> None:
    """A handler that may stay in memory for no time is replayed whenever it goes on."""
    for service in answer.services:
        service.options.inactivity_timeout_ms = 0
        for handler in service.handlers:
            handler.options.inactivity_timeout_ms = 0
