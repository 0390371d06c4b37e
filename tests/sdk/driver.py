"""An in-memory node for tests of the SDK. It stores journals like a real node, and speaks the protocol to attempts.

It runs an invocation in one of two ways. By default it keeps one attempt alive and delivers each notification to it.
With ``replay`` it half-closes every attempt at once, so that a handler is suspended at each wait and replayed when a
notification arrives. Both must produce the same journal. `check_every_prefix` goes further: from any prefix of a
journal, the handler must continue as it originally did.

It announces what a node of this release does.
A frame that it does not implement, such as the request for a permit, fails the invocation's test.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, ParamSpec, TypeVar

from holdfast._calls.wire import from_failure, to_failure
from holdfast._handler.assembly import HandlerAttempt
from holdfast._handler.attempt.attempt import Attempt
from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.journal.rules import CURRENT_RULES
from holdfast._handler.runners.clock import NodeClock
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._registration import ServiceBase
from holdfast.errors import TerminalError
from holdfast.handler import Handler, HandlerDefinition
from holdfast_partition_processor.catalog.catalog import Settings
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import (
    JOURNAL_BYTES_DEFAULT,
    PROTOCOL_VERSION,
    REQUESTED_ACK,
    SIGNAL_CANCEL,
    completion_of,
    decode_frames,
    is_command,
)
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES
from holdfast_proto.names.identifiers import decode_awakeable_id, encode_invocation_id
from tests.steady_loop import clock_ms_of
from tests.waiting import until

P = ParamSpec("P")
R = TypeVar("R")

Entry = tuple[int, bytes]
START_MS = 1_700_000_000_000
SPEED_UP = 1000
"""How many times faster than real time the driver's timers run."""


class AttemptFailed(Exception):
    """The SDK reported an error of an attempt or a step, and the driver has no retries left."""

    def __init__(self, error: pb.ErrorMessage) -> None:
        super().__init__(f"{error.code}: {error.message}\n{error.stacktrace}")
        self.error = error


@dataclass(frozen=True)
class FailedStep:
    """A step that has failed and has no result."""

    failures: int
    since_ms: int


@dataclass
class Record:
    """The driver's record of one invocation."""

    id: str
    raw_id: bytes
    definition: HandlerDefinition
    key: str
    journal: list[Entry]
    done: asyncio.Future[bytes]
    state_before: dict[bytes, bytes]
    created_ms: int = START_MS
    attempts: int = 0
    known: int = 0  # The journal's length when the attempt started.
    failures: int = 0
    failed_at_ms: int = 0
    failed_steps: dict[int, FailedStep] = field(default_factory=dict)  # By completion id.
    errors: list[pb.ErrorMessage] = field(default_factory=list)  # Those of attempts and of steps.
    suspensions: list[pb.SuspensionMessage] = field(default_factory=list)
    running: DriverStream | None = None
    output: pb.OutputCommandMessage | None = None
    awaited: list[pb.Future] = field(default_factory=list)

    def commands(self) -> list[Entry]:
        return [entry for entry in self.journal if is_command(entry[0])]


class DriverStream:
    """Receives the frames of one attempt."""

    def __init__(self, driver: Driver, record: Record | None) -> None:
        self._driver = driver
        self._record = record
        self.congested = False
        self.sent: list[Entry] = []
        self.received: list[int] = []  # The types of the frames that followed the known entries.
        self.final_error: pb.ErrorMessage | None = None  # A step's failure that ends the attempt once no step runs.
        self.over = False
        self.attempt: Attempt | None = None

    def send(self, frames: list[bytes]) -> None:
        for code, flags, start, end in decode_frames(data := b"".join(frames)):
            self.sent.append((code, data[start:end]))
            if self._record is not None:
                self._driver.on_frame(self._record, self, code, flags, data[start:end])

    def end(self, frames: list[bytes], last: bytes) -> None:
        self.send(frames)
        self.over = True
        self.send([last])


class Driver:
    """The in-memory node. Create and use it inside a running event loop."""

    def __init__(
        self,
        services: Iterable[ServiceBase],
        *,
        replay: bool = False,
        retries: int = 0,
        eager_state: Collection[bytes] | None = None,
        handler_threads: int = 8,
    ) -> None:
        self.handlers = {(s.name, h.name): h for s in services for h in s.handlers.values()}
        self.replay = replay
        self.retries = retries
        self.eager_state = eager_state
        """The names of the state that is sent with each start; None sends all."""
        self.now_ms = START_MS
        self.state: dict[tuple[str, str], dict[bytes, bytes]] = {}
        self.promises: dict[tuple[str, str, str], pb.Notification] = {}
        self.records: dict[str, Record] = {}
        self._promise_waiters: dict[tuple[str, str, str], list[tuple[Record, int]]] = {}
        self._timers: list[tuple[int, int, Record, int]] = []
        self._timers_made = 0  # Breaks ties, so that the older of two equally due timers fires first.
        self._loop = asyncio.get_running_loop()
        self._threads = WorkerThreads(self._loop, "driver", 16)
        self.handler_threads = WorkerThreads(self._loop, "driver-handler", handler_threads)
        self.steps = steps = StepExecutor(self._loop, self._threads)
        steps.now_ms = lambda: self.now_ms  # the elapsed time of retries must not mix real and virtual milliseconds
        environment = AttemptEnvironment(
            self._loop,
            steps,
            self.handler_threads,
            monotonic_ms=clock_ms_of(self._loop),
        )
        self._environments = {is_eager: environment.for_node(is_eager) for is_eager in (False, True)}
        for each in self._environments.values():  # The node's time is extrapolated with the virtual clock.
            object.__setattr__(each, "clock", NodeClock(lambda: self.now_ms))

    # ---------------------------------------------------------------- for tests

    def begin(self, handler: Handler[P, R], *args: P.args, **kwargs: P.kwargs) -> Record:
        return self.begin_raw(handler.definition, handler.key or "", handler.encode_input(*args, **kwargs))

    async def call(self, handler: Handler[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        record = self.begin(handler, *args, **kwargs)
        return handler.decode_output(await self.result(record))

    async def result(self, record: Record) -> bytes:
        return await asyncio.wait_for(asyncio.shield(record.done), 60)

    def begin_raw(self, definition: HandlerDefinition, key: str, body: bytes) -> Record:
        raw_id = hashlib.sha256(f"{definition.path} {key} {len(self.records)}".encode()).digest()[:24]
        command = pb.InputCommandMessage(value=pb.Value(content=body), headers=[pb.Header(key="h", value="v")])
        entry = (int(M.INPUT), command.SerializeToString())
        before = dict(self.state.get((definition.service, key), {}))
        id, done = encode_invocation_id(raw_id), self._loop.create_future()
        record = Record(id, raw_id, definition, key, [entry], done, before, self.now_ms)
        self.records[record.id] = record
        self._loop.call_soon(self._start, record)
        return record

    def signal(self, record: Record, index: int, **result: Any) -> None:
        self._notify(record, M.SIGNAL, pb.Notification(signal_id=index, **(result or {"void": pb.Void()})))

    def half_close(self, record: Record) -> None:
        assert record.running is not None
        assert record.running.attempt is not None
        record.running.attempt.half_close()
        record.running.attempt.advance()

    def close(self) -> None:
        for record in self.records.values():
            if record.running is not None and record.running.attempt is not None:
                record.running.attempt.abort()
        self._threads.close()
        self.handler_threads.close()

    # ---------------------------------------------------------------- attempts

    def _opening(self, record: Record) -> ep.Open:
        definition = record.definition
        opening = ep.Open(
            service=definition.service,
            handler=definition.name,
            key=record.key,
            protocol_version=PROTOCOL_VERSION,
            attempt=record.attempts,
            invocation_id=record.id,
        )
        opening.rules = CURRENT_RULES
        opening.created_at_ms, opening.node_time_ms = record.created_ms, self.now_ms
        opening.cluster_id = opening.log = opening.term = 1
        opening.journal_bytes_max = JOURNAL_BYTES_DEFAULT
        opening.max_attempts, opening.counted_failures = Settings().retry_max_attempts, record.failures
        for step, failed in record.failed_steps.items():
            opening.failed_steps.add(step=step, failures=failed.failures, elapsed_ms=self.now_ms - failed.since_ms)
        if record.failed_steps:
            opening.failed_steps.add(step=0, failures=record.failures)  # It stands for all other steps.
        return opening

    def attempt(self, record: Record, journal: list[Entry], stream: DriverStream) -> Attempt:
        """Return an attempt that has received its start and ``journal``, but has not run yet."""
        opening = self._opening(record)
        state = dict(record.state_before)
        for code, body in journal:
            write_state(state, COMMAND_MESSAGES[code].FromString(body) if is_command(code) else None)
        sent = state if self.eager_state is None else self.eager_state
        opening.absent_state.extend(name for name in sent if name not in state)
        entries = [pb.StartMessage.StateEntry(key=k, value=v) for k, v in sorted(state.items()) if k in sent]
        start = pb.StartMessage(
            id=record.raw_id,
            known_entries=len(journal),
            state_map=entries,
            partial_state=self.eager_state is not None,
            key=record.key,
            random_seed=int.from_bytes(record.raw_id[8:16], "big"),
            retry_count_since_last_stored_entry=record.failures,
            duration_since_last_stored_entry=self.now_ms - record.failed_at_ms if record.failures else 0,
        )
        gets_no_answers = self.replay or stream is not record.running
        stream.attempt = attempt = HandlerAttempt(
            record.definition, opening, stream, self._environments[gets_no_answers]
        )
        attempt.receive(M.START, start.SerializeToString())
        for code, body in journal:
            attempt.receive(code, body)
        return attempt

    def _start(self, record: Record) -> None:
        if record.running is not None or record.done.done():
            return
        record.attempts += 1
        record.known = len(record.journal)
        stream = record.running = DriverStream(self, record)
        attempt = self.attempt(record, record.journal, stream)
        if self.replay:
            attempt.half_close()
        attempt.advance()

    def on_frame(self, record: Record, stream: DriverStream, code: int, flags: int, body: bytes) -> None:
        if is_command(code):
            record.journal.append((code, body))
            record.failures = 0
            self._carry_out(record, code, COMMAND_MESSAGES[code].FromString(body))
        elif code == M.PROPOSE_RUN_COMPLETION:
            proposal = pb.ProposeRunCompletionMessage.FromString(body)
            result = pb.Notification(completion_id=proposal.result_completion_id)
            if proposal.HasField("failure"):
                result.failure.CopyFrom(proposal.failure)
            else:
                result.value.content = proposal.value
            record.failed_steps.pop(result.completion_id, None)
            if flags & REQUESTED_ACK:
                record.journal.append((int(M.RUN_COMPLETION), result.SerializeToString()))
                ack = pb.Notification(completion_id=result.completion_id)
                self._send(stream, M.PROPOSE_RUN_COMPLETION_ACK, ack.SerializeToString())
            else:
                self._notify(record, M.RUN_COMPLETION, result)
        elif code == M.AWAITING_ON:
            record.awaited.append(pb.AwaitingOnMessage.FromString(body).awaiting_on)
        elif code in (M.SUSPENSION, M.ERROR, M.END):
            record.running = None
            if stream.final_error is not None and code == M.SUSPENSION:
                self._give_up(record, AttemptFailed(stream.final_error))
            else:
                self._ended(record, code, body)
        elif not self._on_extension(record, stream, code, body):
            self._give_up(record, AssertionError(f"the driver does not expect the frame {M(code).name}"))

    def _on_extension(self, record: Record, stream: DriverStream, code: int, body: bytes) -> bool:
        """Handle a frame of Holdfast's own. Return whether the driver implements it."""
        if code == M.STEP_REPORT:
            self._on_step_report(record, stream, ep.StepReport.FromString(body))
        elif code == M.BARRIER:
            self._send(stream, code, b"")
        elif code == M.RUNNING:
            if (running := ep.Running.FromString(body)).asks:
                answer = ep.Running(step=running.step).SerializeToString()
                self._loop.call_soon(self._deliver, stream, code, answer)  # Even a half-closed attempt waits for it.
        elif code == M.STEP_LIMIT:  # There are no permits here, and no resets.
            report = ep.StepLimit.FromString(body)
            return report.thread_runs or report.unused
        else:
            return False
        return True

    def _on_step_report(self, record: Record, stream: DriverStream, report: ep.StepReport) -> None:
        """Retry a failed step at once, with the clock moved past its back-off."""
        if report.error:
            record.errors.append(error := pb.ErrorMessage.FromString(report.error))
            record.failed_steps[report.step] = FailedStep(report.failures, self.now_ms - report.elapsed_ms)
            if len(record.errors) > self.retries:
                stream.final_error = stream.final_error or error
            else:
                self.now_ms += error.next_retry_delay
                self._send(stream, M.STEP_REPORT, ep.StepReport(step=report.step).SerializeToString())
        if stream.final_error is not None and not report.others_run:
            self._loop.call_soon(self._reset, record, stream)
            self._give_up(record, AttemptFailed(stream.final_error))

    def _reset(self, record: Record, stream: DriverStream) -> None:
        if not stream.over and stream.attempt is not None:
            stream.over, record.running = True, None
            stream.attempt.abort()

    def _give_up(self, record: Record, error: Exception) -> None:
        if not record.done.done():
            record.done.set_exception(error)

    def _ended(self, record: Record, code: int, body: bytes) -> None:
        if code == M.SUSPENSION:
            suspension = pb.SuspensionMessage.FromString(body)
            record.suspensions.append(suspension)
            assert suspension.waiting_signals or suspension.waiting_completions
            if self._satisfied(record, suspension):
                self._loop.call_soon(self._start, record)
        elif code == M.ERROR:
            error = pb.ErrorMessage.FromString(body)
            record.errors.append(error)
            if len(record.errors) > self.retries:
                self._give_up(record, AttemptFailed(error))
                return
            if not record.failures:
                record.failed_at_ms = self.now_ms
            record.failures += 1
            self.now_ms += error.next_retry_delay
            self._loop.call_soon(self._start, record)
        else:
            assert record.output is not None
            self._complete(record, record.output)

    def _satisfied(self, record: Record, suspension: pb.SuspensionMessage) -> bool:
        if not record.failed_steps.keys().isdisjoint(suspension.waiting_completions):
            return True  # A retry is due.
        for index, (code, body) in enumerate(record.journal):
            if not is_command(code):
                notification = pb.Notification.FromString(body)
                if notification.HasField("completion_id"):
                    if notification.completion_id in suspension.waiting_completions:
                        return True
                elif notification.signal_id == SIGNAL_CANCEL:
                    if index >= record.known:  # An earlier cancellation was already handled by the attempt.
                        return True
                elif notification.signal_id in suspension.waiting_signals:
                    return True
        return False

    def _complete(self, record: Record, output: pb.OutputCommandMessage) -> None:
        if output.HasField("failure"):
            record.done.set_exception(from_failure(output.failure))
            record.done.exception()  # Mark the exception as retrieved.
        else:
            record.done.set_result(output.value.content)

    # ---------------------------------------------------------------- the effects of commands

    def _notify(self, record: Record, code: int, notification: pb.Notification) -> None:
        body = notification.SerializeToString()
        record.journal.append((int(code), body))
        stream = record.running
        if stream is None:
            self._loop.call_soon(self._start, record)
        else:
            self._send(stream, code, body)

    def _send(self, stream: DriverStream, code: int, body: bytes) -> None:
        if not self.replay:
            self._loop.call_soon(self._deliver, stream, int(code), body)

    def _deliver(self, stream: DriverStream, code: int, body: bytes) -> None:
        if not stream.over and stream.attempt is not None:
            stream.received.append(code)
            stream.attempt.receive(code, body)
            stream.attempt.advance()

    def _carry_out(self, record: Record, code: int, command: Any) -> None:
        state = self.state.setdefault((record.definition.service, record.key), {})
        reply = pb.Notification(completion_id=getattr(command, "result_completion_id", 0))
        match command:
            case pb.OutputCommandMessage():
                record.output = command
            case pb.SetStateCommandMessage() | pb.ClearStateCommandMessage() | pb.ClearAllStateCommandMessage():
                write_state(state, command)
            case pb.GetLazyStateCommandMessage():
                if command.key in state:
                    reply.value.content = state[command.key]
                else:
                    reply.void.SetInParent()
                self._notify(record, completion_of(code), reply)
            case pb.GetLazyStateKeysCommandMessage():
                reply.state_keys.keys.extend(sorted(state))
                self._notify(record, completion_of(code), reply)
            case pb.SleepCommandMessage():
                self._timers_made += 1
                heapq.heappush(self._timers, (command.wake_up_time, self._timers_made, record, reply.completion_id))
                delay = max(0, command.wake_up_time - self.now_ms) / 1000 / SPEED_UP
                self._loop.call_later(delay, self._fire)
            case pb.CallCommandMessage() | pb.OneWayCallCommandMessage():
                self._call(record, command)
            case pb.SendSignalCommandMessage():
                self.signal(self.records[command.target_invocation_id], command.idx)
            case pb.AttachInvocationCommandMessage():
                target = self.records[command.invocation_id]
                target.done.add_done_callback(lambda done: self._answer(record, completion_of(code), reply, done))
            case pb.CompleteAwakeableCommandMessage():
                raw, index = decode_awakeable_id(command.awakeable_id)
                target = next(r for r in self.records.values() if r.raw_id == raw)
                if command.HasField("failure"):
                    self.signal(target, index, failure=command.failure)
                else:
                    self.signal(target, index, value=command.value)
            case pb.GetPromiseCommandMessage() | pb.PeekPromiseCommandMessage() | pb.CompletePromiseCommandMessage():
                self._promise(record, code, command, reply)
            case _:
                assert code in (M.RUN, M.GET_EAGER_STATE, M.GET_EAGER_STATE_KEYS), code

    def _fire(self, patience: int = 200) -> None:
        """Fire the next timer. Running steps finish first, even on a busy machine, but a deliberately slow step delays
        the timer only ``patience`` times.
        """
        if patience and self._threads._jobs:
            self._loop.call_later(0.001, self._fire, patience - 1)
            return
        due, _, record, number = heapq.heappop(self._timers)
        self.now_ms = max(self.now_ms, due)
        self._notify(record, M.SLEEP_COMPLETION, pb.Notification(completion_id=number, void=pb.Void()))

    def _call(self, record: Record, command: Any) -> None:
        definition = self.handlers[command.service_name, command.handler_name]
        callee = self.begin_raw(definition, command.key, command.parameter)
        number = command.invocation_id_notification_idx
        answer = pb.Notification(completion_id=number, invocation_id=callee.id)
        self._notify(record, M.CALL_INVOCATION_ID_COMPLETION, answer)
        if isinstance(command, pb.CallCommandMessage):
            reply = pb.Notification(completion_id=command.result_completion_id)
            callee.done.add_done_callback(lambda done: self._answer(record, M.CALL_COMPLETION, reply, done))

    def _answer(self, record: Record, code: int, reply: pb.Notification, done: asyncio.Future[bytes]) -> None:
        error = done.exception()
        if isinstance(error, TerminalError):
            reply.failure.CopyFrom(to_failure(error))
        elif error is None:
            reply.value.content = done.result()
        else:
            return  # An invocation that is retried forever never responds.
        self._notify(record, code, reply)

    def _promise(self, record: Record, code: int, command: Any, reply: pb.Notification) -> None:
        name = (record.definition.service, record.key, command.key)
        known = self.promises.get(name)
        match command:
            case pb.CompletePromiseCommandMessage() if known is not None:
                reply.failure.CopyFrom(pb.Failure(code=409, message="the promise is completed already"))
            case pb.CompletePromiseCommandMessage():
                known = self.promises[name] = pb.Notification()
                if command.HasField("completion_failure"):
                    known.failure.CopyFrom(command.completion_failure)
                else:
                    known.value.CopyFrom(command.completion_value)
                reply.void.SetInParent()
                for waiter, number in self._promise_waiters.pop(name, []):
                    answer = pb.Notification(completion_id=number)
                    answer.MergeFrom(known)
                    self._notify(waiter, M.GET_PROMISE_COMPLETION, answer)
            case _ if known is not None:
                reply.MergeFrom(known)
            case pb.GetPromiseCommandMessage():
                self._promise_waiters.setdefault(name, []).append((record, reply.completion_id))
                return
            case _:
                reply.void.SetInParent()
        self._notify(record, completion_of(code), reply)


def write_state(state: dict[bytes, bytes], command: Any) -> None:
    match command:
        case pb.SetStateCommandMessage():
            state[command.key] = command.value.content
        case pb.ClearStateCommandMessage():
            state.pop(command.key, None)
        case pb.ClearAllStateCommandMessage():
            state.clear()
        case _:
            pass


MakeDriver = Callable[..., Driver]


# -------------------------------------------------------------------- determinism


def timeless(entry: Entry) -> tuple[int, Any]:
    """Return a journal entry with its timestamps cleared."""
    code, body = entry
    message: Any = COMMAND_MESSAGES[code].FromString(body)
    if code == M.SLEEP:
        message.ClearField("wake_up_time")
    if code == M.ONE_WAY_CALL:
        message.ClearField("invoke_time")
    return code, message.SerializeToString(deterministic=True)


async def check_every_prefix(driver: Driver, record: Record) -> int:
    """Start the handler on each prefix of its journal, and check that it issues the recorded commands next. Return the
    number of prefixes.
    """
    full = [timeless(entry) for entry in record.commands()]
    for length in range(1, len(record.journal) + 1):
        prefix = record.journal[:length]
        stream = DriverStream(driver, None)
        attempt = driver.attempt(record, prefix, stream)
        attempt.half_close()
        attempt.advance()
        await until(lambda stream=stream: stream.over)
        issued = [timeless(entry) for entry in stream.sent if is_command(entry[0])]
        known = sum(is_command(code) for code, _ in prefix)
        assert not [b for c, b in stream.sent if c == M.ERROR], (length, stream.sent)
        assert issued == full[known : known + len(issued)], (length, issued, full[known:])
    return len(record.journal)
