"""Drives the node and the app of a test engine on the test's event loop, and advances time when both are idle.

::

    a request ─▶ _pump: exchange flushes between node and app until neither has any
                   │
                   ├─ a step or handler thread is running ─▶ it wakes the driver when it finishes
                   └─ all is idle ─▶ complete `settle`; or advance time, if the test waits for a result

A real app is another process than its clients. So whatever may run the app's code gets the context variables with
which the engine was created, instead of those of the call that has caused it.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping
from contextvars import copy_context
from typing import Any

from google.protobuf.message import Message

from holdfast._blobs import location
from holdfast._calls.error_texts import readable
from holdfast._client.connection import Connection, next_offset
from holdfast._client.destinations import Destination
from holdfast._client.ingress import admin_code, check_size, ingress_error
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics.failure import summarize_error
from holdfast._handler.runners.clock import NEVER_MS
from holdfast._handler.steps.model.step import Step
from holdfast._registration import ServiceBase
from holdfast.client import Client
from holdfast.codec import Codec
from holdfast.errors import JournalMismatch, NotDurable, RetryableError, UsageError
from holdfast.ingress_errors import CallTimeout, Unavailable
from holdfast.interceptor import Interceptor
from holdfast.resources import Provider
from holdfast.testing._app import EngineApp
from holdfast.testing._engine_loop import EngineLoop
from holdfast_cluster.embedding import ADMIN_PREFIX, ClientErrors, InMemoryNode, SimulatedDisk, VirtualClock
from holdfast_proto import admin_pb2 as admin
from holdfast_proto import ingress_pb2 as pb

ROUNDS_MAX = 100
"""Maximum number of exchanges between node and app per loop iteration, so that the test's other tasks can run."""
IDLE_ITERATIONS = 5
"""Number of idle loop iterations before time advances by itself, as another task of the test may be about to act."""
TIMERS_MAX = 10_000
"""Maximum number of timers that fire while a test waits for one result. After that, the result is assumed never to
come.
"""
SETTLE_SECONDS_MAX = 30.0
"""Real time that running steps get to finish before the virtual time may advance."""
CLEANUP_SECONDS_MAX = 3.0
"""Real time that a run waits for its stopping steps, and the next run for a thread that the last one has left.
Tests often block a step until they have seen its end."""

IDLE_SECONDS_MAX = 10.0
"""Real time for which an idle engine lets a test wait for a result. Another task of the test may be doing something
slow, such as a network request.
"""

CLIENT_ERRORS = ClientErrors(ingress_error, admin_code)
ADVICE = "If the handler waits for the test to act, start it with send(), act, and then await its result"


class EngineFailed(Exception):
    """The engine itself failed; the cause has the error."""


class HandlerFailed(AssertionError):
    """A test waits for a result, but a handler is paused, can't be replayed, keeps raising one error, or has called
    code that the engine does not serve.
    """


def _not_served(missing: list[str]) -> HandlerFailed:
    advice = "Correct the name, or give the engine that service or a fake of it"
    return HandlerFailed("\n".join((*missing, advice)))


class EngineDriver:
    """Owns an engine's node, app and clock. Create and use it on the test's event loop."""

    def __init__(
        self,
        services: Iterable[ServiceBase],
        *,
        started_ms: int,
        replays: bool,
        crash_rate: float,
        seed: int,
        resources: Mapping[Provider, Provider],
        interceptors: Iterable[Interceptor],
        codec: Codec | None,
    ) -> None:
        self.clock = VirtualClock(started_ms)
        self._codec = codec
        self._variables = copy_context()
        self._loop = asyncio.get_running_loop()
        self.disk = SimulatedDisk()
        self._jitter = random.Random(seed)
        self._cluster_id = secrets.randbits(63) | 1  # Engines repeat their references, and may share a database.
        self.app = EngineApp(
            self.clock,
            self.wake,
            replays=replays,
            crash_rate=crash_rate,
            dice=random.Random(seed),
            resources=resources,
            interceptors=interceptors,
            codec=codec,
            on_failure=self._attempt_failed,
        )
        self.app.steps.stop_seconds = CLEANUP_SECONDS_MAX
        self._last_errors: dict[str, BaseException] = {}  # The error of the last attempt, by invocation id.
        self._reported: set[str] = set()
        self._failure: BaseException | None = None
        self._woken = False
        self._idle_iterations = 0
        self._idle: asyncio.TimerHandle | None = None  # The timeout that runs while the engine is idle.
        self._awaited: dict[asyncio.Future[Any], None] = {}  # The results that the test is waiting for.
        self._thread_deadlines: dict[tuple[bytes, int], float] = {}  # See `_waits_for_threads`.
        self._timers_left = TIMERS_MAX
        self._settling: list[asyncio.Future[None]] = []
        self._open = True
        self._start_node()
        self.deploy(services)
        location.DEFAULTS.append(self.app.blobs)
        route = (Client(codec=codec, connection=EngineConnection(self)), EngineLoop(self._run_node))
        self._destination = Destination(lambda: route, self.app.handlers_context, is_engine=True)
        self._destination.open()

    def _run_node(self) -> None:
        self._variables.copy().run(self.clock.scheduler.run, 0.0)

    def _start_node(self) -> None:
        self.node = InMemoryNode(
            self.clock, self.disk, self.app, self._jitter, self._failed, self._cluster_id, CLIENT_ERRORS
        )
        self.app.connect(self.node.process)
        self.clock.scheduler.run_until(lambda: self._failure is not None or self.node.leads)
        self._check()

    def deploy(self, services: Iterable[ServiceBase], take_over: bool = False) -> None:
        """Serve ``services`` and register them with the node. Raises DefinitionError, IncompatibleDeployment."""
        manifest, address = self._variables.copy().run(self.app.serve, services)
        self.node.register(manifest, address)
        if take_over:
            self.app.take_over(address)
        self.wake()

    # ------------------------------------------------------------ pumping

    def wake(self) -> None:
        """Schedule an exchange, because there may be new work."""
        self._idle_iterations = 0
        self._cancel_idle_timeout()
        self._schedule_pump()

    def _schedule_pump(self) -> None:
        if not self._woken and self._open:
            self._woken = True
            self._loop.call_soon(self._pump, context=self._variables.copy())

    def _pump(self) -> None:
        self._woken = False
        if not self._open:
            return
        try:
            if not self._exchange():
                self._schedule_pump()
            elif self.app.is_idle and not self._woken:
                self._on_idle()
        except Exception as error:  # noqa: BLE001 - a waiting test must receive the error instead of hanging
            self._failed(error)

    def _exchange(self) -> bool:
        """Exchange flushes between node and app. Return False if some remain after `ROUNDS_MAX` rounds."""
        for _ in range(ROUNDS_MAX):
            self.clock.scheduler.run(0.0)
            if not self.app.exchange():
                return True
        return False

    def _on_idle(self) -> None:
        if self.app.steps.running and self._idle_iterations < IDLE_ITERATIONS:
            self._idle_iterations += 1  # These steps wait to start, and their permission may be in a callback.
            self._schedule_pump()
            return
        settling, self._settling = self._settling, []
        for waiting in settling:
            if not waiting.done():
                waiting.set_result(None)
        if settling or not self._awaited:
            return
        if self._idle_iterations < IDLE_ITERATIONS:
            self._idle_iterations += 1
            self._schedule_pump()
            return
        if missing := self.node.missing_code_of_awaited():
            self._fail_waiters(_not_served(missing))
            return
        if self._waits_for_threads():
            return
        due_ms = self._next_ms()
        if due_ms is not None and self._timers_left:
            self._timers_left -= 1
            self._advance_to(due_ms)
        elif due_ms is None:
            self._report_stuck()
            self._cancel_idle_timeout()
            self._idle = self._loop.call_later(IDLE_SECONDS_MAX, self._give_up)
        else:  # The timers never end, as with a schedule.
            self._report_stuck()
            self._fail_waiters(CallTimeout(f"{TIMERS_MAX:,} timers fired, and there is still no result. {ADVICE}"))

    # ------------------------------------------------------------ time

    def _waits_for_threads(self) -> bool:
        """Give the threads that hold up a run some real time, or the five minutes of its wait would pass at once."""
        now, known = self._loop.time(), self._thread_deadlines
        threads = self.node.awaited_threads()
        self._thread_deadlines = {each: known.get(each, now + CLEANUP_SECONDS_MAX) for each in threads}
        deadline = max(self._thread_deadlines.values(), default=now)
        if deadline > now:
            self._cancel_idle_timeout()
            self._idle = self._loop.call_at(deadline, self.wake)
        return deadline > now

    def _next_ms(self) -> int | None:
        due = [at for at in (self.node.next_ms(), self.clock.next_ms()) if at is not None and at != NEVER_MS]
        return min(due, default=None)

    def _advance_to(self, at_ms: int) -> None:
        self.app.send_heartbeat()
        self._exchange()
        self.clock.advance_to(at_ms)
        self.clock.fire()
        self.wake()

    async def advance(self, duration_ms: int) -> None:
        """Advance time by ``duration_ms``, running everything that becomes due."""
        end_ms = self.clock.now_ms() + duration_ms
        await self.settle()
        while (due_ms := self._next_ms()) is not None and due_ms <= end_ms:
            self._variables.copy().run(self._advance_to, due_ms)
            await self.settle()
        self._variables.copy().run(self._advance_to, end_ms)
        await self.settle()

    async def settle(self) -> None:
        """Wait until all work that needs no passage of time is done."""
        self._check()
        waiting = self._loop.create_future()
        self._settling.append(waiting)
        self.wake()
        try:
            async with asyncio.timeout(SETTLE_SECONDS_MAX):
                await waiting
        except TimeoutError:
            names = ", ".join(step.name for step in self.app.steps.running) or "a handler's thread"
            raise TimeoutError(
                f"time can't advance: {names} still runs after {SETTLE_SECONDS_MAX:g} s of real time"
            ) from None
        self._check()

    # ------------------------------------------------------------ requests

    async def ask(self, method: str, request: Message) -> Any:
        """Call an ingress method that responds without time advancing. Raises IngressError."""
        self._check()
        check_size(request)
        answer = self.node.ask(method, request)
        self.wake()
        return await answer

    async def wait(self, method: str, request: Message) -> Any:
        """Call an ingress method that waits for a result, advancing time as needed. Raises
        IngressError, CallTimeout, HandlerFailed."""
        self._check()
        check_size(request)
        if not self._awaited:
            self._timers_left = TIMERS_MAX
        answer = self.node.ask(method, request)
        self._awaited[answer] = None
        self.wake()
        try:
            response = await answer
        finally:
            del self._awaited[answer]
        result = response.result if isinstance(response, pb.StreamBatch) else response
        if isinstance(result, pb.InvokeResponse) and (missing := self.node.missing_code_of(result.invocation_id)):
            raise _not_served(missing)
        return response

    def _cancel_idle_timeout(self) -> None:
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None

    def _give_up(self) -> None:
        message = f"nothing has happened for {IDLE_SECONDS_MAX:g} s, and no timer is pending. {ADVICE}"
        self._fail_waiters(CallTimeout(message))

    def _report_stuck(self) -> None:
        """Fail the pending waits if any invocation is paused or waits for its code, because they may depend on it."""
        if paused := self.node.paused():
            message = f"paused: {'; '.join(paused)}"
            self._fail_waiters(HandlerFailed(message if self._codec is None else readable(self._codec, message)))
        elif missing := self.node.missing_code():
            self._fail_waiters(_not_served(missing))

    def _attempt_failed(self, invocation: Invocation, error: BaseException, step: Step | None) -> None:
        """Fail the pending waits, once per invocation, on an error that a retry cannot fix.

        These are non-durable code and an error that the handler itself raises twice, as its steps replayed the same
        results.
        """
        if invocation.id in self._reported:
            return
        before, self._last_errors[invocation.id] = self._last_errors.get(invocation.id), error
        again = step is None and repr(error) == repr(before) and not isinstance(error, RetryableError)
        if again or isinstance(error, JournalMismatch | NotDurable | UsageError):
            self._reported.add(invocation.id)
            failed = HandlerFailed(f"{invocation.path}: {summarize_error(error)}")
            failed.__cause__ = error
            self._fail_waiters(failed)

    def _fail_waiters(self, error: Exception) -> None:
        for answer in self._awaited:
            if not answer.done():
                answer.set_exception(error)

    # ------------------------------------------------------------ failures

    def crash_node(self) -> None:
        self.app.save_results()
        self.node.end()
        self.app.disconnect()
        self._start_node()
        self.wake()

    def close(self) -> None:
        if self._open:
            self._open = False
            location.DEFAULTS.remove(self.app.blobs)
            self._destination.close()
            self._cancel_idle_timeout()
            self._fail_waiters(Unavailable("the engine was closed"))
            self.app.close()
            self.node.process.end()

    def _failed(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error
            failed = EngineFailed(f"the engine failed: {error!r}")
            failed.__cause__ = error
            self._fail_waiters(failed)
            for waiting in self._settling:
                if not waiting.done():
                    waiting.set_exception(failed)

    def _check(self) -> None:
        if self._failure is not None:
            raise EngineFailed(f"the engine failed: {self._failure}") from self._failure
        if not self._open:
            raise RuntimeError("this engine is closed; use it inside of its `async with` block")


class EngineConnection(Connection):
    """The `Connection` from a `Client` to the in-process node."""

    def __init__(self, driver: EngineDriver) -> None:
        self._driver = driver

    async def invoke(self, request: pb.InvokeRequest) -> pb.InvokeResponse:
        try:
            response: pb.InvokeResponse = await self._driver.wait("Invoke", request)
            return response
        except Unavailable as unavailable:  # the node crashed meanwhile
            if unavailable.invocation_id is None:
                raise
            return await self.attach(pb.AttachRequest(invocation_id=unavailable.invocation_id))

    async def send(self, request: pb.SendRequest) -> pb.SendResponse:
        response: pb.SendResponse = await self._driver.ask("Send", request)
        return response

    async def attach(self, request: pb.AttachRequest) -> pb.InvokeResponse:
        while True:
            try:
                response: pb.InvokeResponse = await self._driver.wait("Attach", request)
                return response
            except Unavailable:
                continue  # the node crashed meanwhile, and is up again

    async def output(self, request: pb.AttachRequest) -> pb.OutputResponse:
        response: pb.OutputResponse = await self._driver.ask("GetOutput", request)
        return response

    async def stream(self, request: pb.StreamRequest) -> AsyncGenerator[pb.StreamBatch]:
        """Yield an invocation's stream. Time advances only while the reader waits for the next item."""
        while True:
            try:
                batch: pb.StreamBatch = await self._driver.wait("Stream", request)
            except Unavailable:
                continue  # the node crashed meanwhile, and is up again
            request.offset = next_offset(batch, request.offset)
            yield batch
            if batch.HasField("result"):
                return

    async def stream_url(self, request: pb.StreamUrlRequest) -> pb.StreamUrl:
        response: pb.StreamUrl = await self._driver.ask("SignStreamUrl", request)
        return response

    async def resolve_awakeable(self, request: pb.ResolveAwakeableRequest) -> None:
        await self._driver.ask("ResolveAwakeable", request)

    async def reject_awakeable(self, request: pb.RejectAwakeableRequest) -> None:
        await self._driver.ask("RejectAwakeable", request)

    async def signal(self, request: pb.SignalRequest) -> None:
        await self._driver.ask("Signal", request)

    async def publish(self, request: pb.PublishRequest) -> pb.PublishResponse:
        """Time advances only if the event is delivered in pages, by a millisecond for each."""
        response: pb.PublishResponse = await self._driver.wait("Publish", request)
        return response

    async def cancel(self, request: pb.AttachRequest) -> None:
        await self._driver.ask("Cancel", request)

    async def administer(self, method: str, request: Message, *, safe_to_repeat: bool) -> Any:
        return await self._driver.ask(ADMIN_PREFIX + method, request)

    def now_ms(self) -> int:
        return self._driver.clock.now_ms()

    async def put_schedule(self, request: admin.PutScheduleRequest) -> admin.ScheduleState:
        response: admin.ScheduleState = await self._driver.ask("PutSchedule", request)
        return response

    async def delete_schedule(self, request: admin.ScheduleRequest) -> None:
        await self._driver.ask("DeleteSchedule", request)

    def prepared(self, record: pb.IngestRecord) -> pb.IngestRecord:
        check_size(record)
        return record

    async def ingest(
        self,
        batches: Callable[[], AsyncIterator[pb.IngestBatch]],
        acknowledged: Callable[[int, str], None],
        dropped: Callable[[pb.IngestAck], None] | None = None,
    ) -> None:
        async for batch in batches():
            for record in batch.records:
                ack = await self._driver.ask("Ingest", pb.IngestBatch(producer=batch.producer, records=[record]))
                acknowledged(record.offset, "")
                if dropped is not None and (ack.HasField("last_dropped") or ack.failed_keys):
                    dropped(ack)

    async def close(self) -> None:
        await self._driver.app.steps.resources.close()
        self._driver.close()
