"""One attempt of one invocation: frames of its stream in, frames out.

::

    LOADING ── all known entries are here ──▶ RUNNING ── output, error or suspension ──▶ OVER
       └───────────────────────── reset by the node, or garbage ──────────────────────────┘

Each time the handler rests, what it did goes out in one piece: commands, then how it ended if it did. Commands that are
no news to anybody else wait a little for the result of the step that begins with them: then both are one entry of the
node's log, see `HeldCommands`.

Whatever is raised where nobody expects it, by our code or by the user's, ends this one attempt and says what it was.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Sequence
from contextvars import Context, copy_context
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from threading import Lock, get_ident
from typing import Any, Protocol

from holdfast._handler import commands
from holdfast._handler.async_runner import AsyncRunner
from holdfast._handler.attempt_steps import AttemptSteps, restore_failures
from holdfast._handler.calls import Cancellation
from holdfast._handler.clock import HandlerClock, NodeClock, monotonic_ms, wall_ms
from holdfast._handler.context import HandlerContext
from holdfast._handler.emitter import Emitter
from holdfast._handler.failure import FailureLog, advised, error_message, final_cause, raised_at, what_follows
from holdfast._handler.interception import Interception
from holdfast._handler.invocation import Invocation
from holdfast._handler.journal import BegunAnew, Journal, ProtocolError
from holdfast._handler.loop import enter_handlers, leave_handlers
from holdfast._handler.payloads import AttemptPayloads
from holdfast._handler.runner import Outcome, Runner
from holdfast._handler.signals import SignalIds, awaiting_frame
from holdfast._handler.state import StateSnapshot
from holdfast._handler.steps import Step, StepExecutor
from holdfast._handler.telemetry import Telemetry
from holdfast._handler.thread_runner import ThreadRunner
from holdfast._handler.threads import WorkerThreads
from holdfast._handler.time_slices import TimeSlices
from holdfast._sdk_logger import SdkLogger
from holdfast._values import wire
from holdfast.codec import Codec, CodecFailed
from holdfast.errors import Cancelled, InvalidValue, RetryableError, TerminalError
from holdfast.handler import HandlerDefinition, HandlerType
from holdfast.limit import for_nodes
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import (
    FRAME_BYTES_MAX,
    MessageType,
    encode_frame,
    is_command,
    is_notification,
)

logger = SdkLogger()

END = encode_frame(MessageType.END, b"")
EXECUTING = encode_frame(MessageType.AWAITING_ON, pb.AwaitingOnMessage(executing_side_effects=True).SerializeToString())
ACK_FEATURES = 3
"""From this level of `Open.features` on, a node can acknowledge a step's result instead of sending it back."""
# Looking up a member of an enum takes as long as a function call, so those of every call have names here.
_START, _INPUT, _OUTPUT = MessageType.START, MessageType.INPUT, MessageType.OUTPUT
_EXCLUSIVE = HandlerType.EXCLUSIVE
_STEP_ACK = MessageType.PROPOSE_RUN_COMPLETION_ACK
KNOWN_ENTRIES_MAX = 10_000_000
LEAVE_MS_MAX = 5_000
"""So long after it was asked to leave an attempt may go on that never waits for anything but the node's own answers: to
leave would cost more than to stay."""
HOLD_SECONDS = 0.02
"""A step that takes longer than one to two of these intervals is seen under way, by its command."""
HOLD_TURNS = 4
"""Of the event loop, which a step takes that waits for nothing: on a busy loop time alone does not tell."""
_FIRST_ITEM = Lock()
"""Steps in several threads may begin to emit at the same time."""


class Stream(Protocol):
    """Where an attempt's frames go."""

    @property
    def congested(self) -> bool:
        """Whether so much waits to be sent that the handler should not go on for now."""
        ...

    def send(self, frames: list[bytes]) -> None: ...

    def end(self, frames: list[bytes], last: bytes) -> None:
        """Send these, then ``last``, which needs no credit. Nothing follows."""
        ...


class HeldCommands:
    """The attempts whose commands wait for the result of a step. All go on together: a timer for each would cost as
    much as what is saved."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._recent: dict[Attempt, None] = {}
        self._older: dict[Attempt, None] = {}  # These go on when the current interval ends.
        self._is_scheduled = False

    def add(self, attempt: Attempt, is_traced: bool) -> None:
        """A traced attempt waits for less than one interval, because a step's span starts with its command."""
        (self._older if is_traced else self._recent)[attempt] = None
        if not self._is_scheduled:
            self._schedule()

    def discard(self, attempt: Attempt) -> None:
        self._recent.pop(attempt, None)
        self._older.pop(attempt, None)

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._loop.call_later(HOLD_SECONDS, self._let_go, HOLD_TURNS)

    def _let_go(self, turns: int) -> None:
        if turns and self._older:
            self._loop.call_soon(self._let_go, turns - 1)
            return
        expired, self._older, self._recent, self._is_scheduled = self._older, self._recent, {}, False
        if self._older:
            self._schedule()
        for attempt in expired:
            attempt.let_go()


@dataclass(frozen=True, slots=True)
class Surroundings:
    """What attempts of one process share."""

    loop: asyncio.AbstractEventLoop
    steps: StepExecutor
    handler_threads: WorkerThreads
    wall_ms: Callable[[], int] = wall_ms
    on_failure: Callable[[Invocation, BaseException, Step | None], None] = lambda invocation, error, step: None
    """Is told what each attempt failed with that is to be tried again, and in which step, if it was one."""
    codec: Codec | None = None
    telemetry: Telemetry | None = None
    journal: Callable[[str, int], Journal] = Journal
    monotonic_ms: Callable[[], int] = monotonic_ms
    leaves_at_once: bool = False
    """Handlers that were asked to leave do so at each await, whatever it costs: for tests, where each is a replay."""
    held: HeldCommands = field(init=False)
    slices: TimeSlices = field(init=False)
    failures: FailureLog = field(default_factory=FailureLog)
    context: Context = field(default_factory=copy_context)
    """Handlers begin with the context variables that the program had set when it began to serve them."""
    clock: NodeClock = field(init=False)
    thread: int = field(default_factory=get_ident)
    """That of the loop."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "held", HeldCommands(self.loop))
        object.__setattr__(self, "slices", TimeSlices(self.loop, self.monotonic_ms))
        object.__setattr__(self, "clock", NodeClock(self.wall_ms, self.monotonic_ms))

    def for_node(self) -> Surroundings:
        """The same, for attempts of one node: each has a clock of its own."""
        surroundings = replace(self)
        object.__setattr__(surroundings, "slices", self.slices)
        return surroundings


PATH_HEADER = "x-restate-ingress-path"


class Phase(Enum):
    LOADING = auto()
    RUNNING = auto()
    OVER = auto()


LOADING, RUNNING, OVER = Phase.LOADING, Phase.RUNNING, Phase.OVER


class Attempt:
    """See the module. Everything is called on the process's event loop."""

    __slots__ = (
        "_context",
        "_definition",
        "_emitter",
        "_held",
        "_inherited",
        "_invocation",
        "_is_speculative",
        "_is_traced",
        "_journal",
        "_leave_by_ms",
        "_left",
        "_may_adopt",
        "_opening",
        "_payloads",
        "_replayed",
        "_runner",
        "_start",
        "_steps",
        "_stream",
        "_surroundings",
        "_told_signals",
        "final_state",
        "is_queued",
        "phase",
    )

    def __init__(
        self,
        definition: HandlerDefinition,
        opening: ep.Open,
        stream: Stream,
        surroundings: Surroundings,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        log_level: int = 0,
    ) -> None:
        self._definition = definition
        self._opening: ep.Open | None = opening
        self._stream = stream
        self._surroundings = surroundings
        invocation_id, is_queued = opening.invocation_id, opening.predecessor != 0
        self._journal = journal = surroundings.journal(invocation_id, frame_bytes_max)
        self._payloads = None if surroundings.codec is None else AttemptPayloads(surroundings.codec)
        if self._payloads is not None:
            log_level = 0  # what a codec hides may stand in the log
        self._invocation = Invocation(
            definition.service, definition.name, opening.key, invocation_id, opening.attempt, journal, log_level
        )
        self._start: pb.StartMessage | None = None
        self._left = 0  # known entries that have not come yet
        self._replayed = 0  # notifications that were replayed at the last sign of life
        self._leave_by_ms: int | None = None  # the node asked to leave
        self._told_signals: SignalIds = ((), ())  # that the handler waits for
        self._held: list[bytes] = []  # commands that wait for the result of a step
        self._steps: AttemptSteps | None = None  # made with the first one
        self._may_adopt = not is_queued  # until the handler rests for the first time
        self._emitter: Emitter | None = None  # made with the first item
        self._runner: Runner | None = None
        self._context: HandlerContext | None = None
        self.phase = LOADING
        self.is_queued = self._is_speculative = is_queued
        """A queued attempt waits for its predecessor's state. It stays speculative until the node confirms it."""
        self._is_traced = False
        self._inherited: StateSnapshot | None = None
        self.final_state: StateSnapshot | None = None
        """Set when an exclusive handler has ended with End."""
        surroundings.clock.heard(opening.node_time_ms)

    # ---------------------------------------------------------------- from the node

    def receive(self, code: int, body: bytes) -> None:
        """Take a frame. Raises ProtocolError and DecodeError for one that makes no sense here, CodecFailed."""
        if self._payloads is not None:
            body = self._payloads.decode(code, body)
        if self.phase is RUNNING:
            if code == _STEP_ACK:
                self._journal.acknowledge(body)
            elif is_notification(code):
                self._journal.receive(code, body)
            elif code == MessageType.STEP_LIMIT:
                if self._steps is not None:
                    self._steps.admitted(ep.StepLimit.FromString(body).step)
            elif code == MessageType.CONFIRM:
                self._is_speculative = False
            elif code == MessageType.STEP_REPORT:
                if self._steps is not None:
                    self._steps.retry(ep.StepReport.FromString(body).step)
            elif code != MessageType.COMMAND_ACK:
                raise ProtocolError(f"message type 0x{code:04x} after the known entries")
        elif self.phase is LOADING:
            self._load(code, body)

    def inherit(self, state: StateSnapshot) -> None:
        """Let a queued attempt start with the next `advance`, on this state."""
        self._inherited, self.is_queued = state, False

    def half_close(self) -> None:
        """The node asks to leave as soon as the handler must wait and no step runs."""
        self._leave_by_ms = self._surroundings.monotonic_ms() + LEAVE_MS_MAX

    def advance(self) -> None:
        """Let the handler go on with what was received."""
        self.advance_all((self,), self._surroundings.loop)

    @staticmethod
    def advance_all(attempts: Sequence[Attempt], loop: asyncio.AbstractEventLoop) -> None:
        """Advance attempts in stages: prepare all, run all handlers, then send what each did.

        Repeating one short stage keeps its code in the processor's caches, which saves a fifth of the time."""
        prepared = [(attempt, runner) for attempt in attempts if (runner := attempt._prepare()) is not None]
        if not prepared:
            return
        rested: list[Attempt] = []
        broken: list[tuple[Attempt, Exception]] = []
        entered = enter_handlers()
        try:
            for attempt, runner in prepared:
                try:
                    if attempt.phase is RUNNING and runner.run():
                        rested.append(attempt)
                except Exception as error:  # noqa: BLE001 - it is reported
                    broken.append((attempt, error))
        finally:
            leave_handlers(loop, entered)
        for attempt, problem in broken:
            attempt._break(problem)
        for attempt in rested:
            attempt._rested()

    def _prepare(self) -> AsyncRunner | None:
        """Return the runner of an ``async def`` handler that can go on. One in a thread goes on by itself."""
        if self.phase is not RUNNING or self.is_queued or self._stream.congested:
            return None
        try:
            if self._emitter is not None:
                self._emitter.flush()
            if self._runner is None:
                self._begin()
            elif type(self._runner) is ThreadRunner:
                self._runner.advance()
        except Exception as error:  # noqa: BLE001 - it is reported
            self._break(error)
        return self._runner if type(self._runner) is AsyncRunner else None

    def abort(self, detach: bool = False) -> None:
        """End without sending anything, as the stream is gone. With ``detach``, steps run on for the next attempt."""
        if self.phase is not OVER:
            self._over(detach)

    def stop_detached_steps(self) -> None:
        self._surroundings.steps.detached.stop(self._invocation.id, self._invocation.created_ms)

    def supersede(self, session: object) -> None:
        if session is self._surroundings:
            return  # Within one session, the node ends an attempt itself.
        error = pb.ErrorMessage(code=503, message="another attempt of the invocation has reached this process")
        self._over(detach=True)
        self._stream.end([], encode_frame(MessageType.ERROR, error.SerializeToString()))

    @property
    def resting(self) -> bool:
        """Whether the handler waits, or has not begun."""
        return self._runner is None or self._runner.resting

    # ---------------------------------------------------------------- beginning

    def _load(self, code: int, body: bytes) -> None:
        if self._start is None:
            if code != _START:
                raise ProtocolError(f"message type 0x{code:04x} instead of the start message")
            self._start = pb.StartMessage.FromString(body)
            self._left = self._start.known_entries
            if not 1 <= self._left <= KNOWN_ENTRIES_MAX:
                raise ProtocolError(f"{self._left} known entries; at least the input must be there")
            return
        if not self._invocation.raw_id:
            if code != _INPUT:
                raise ProtocolError(f"message type 0x{code:04x} instead of the input as the first entry")
            self._take_input(self._start, pb.InputCommandMessage.FromString(body))
        elif is_command(code) or is_notification(code):
            self._journal.load(code, body)
        else:
            raise ProtocolError(f"message type 0x{code:04x} among the known entries")
        self._left -= 1
        if self._left == 0:
            self.phase = RUNNING

    def _take_input(self, start: pb.StartMessage, message: pb.InputCommandMessage) -> None:
        invocation = self._invocation
        invocation.raw_id = start.id
        if not invocation.raw_id:
            raise ProtocolError("the start message has no invocation id")
        invocation.random_seed = start.random_seed
        invocation.body = message.value.content
        invocation.input = message
        opening = self._opening
        assert opening is not None
        invocation.created_ms = opening.created_at_ms
        self._is_traced = opening.traceparent != ""
        if self._is_traced:
            invocation.trace_id = opening.traceparent.split("-")[1]
        if self._surroundings.telemetry is not None:
            self._surroundings.telemetry.begin(invocation, opening)

    def _begin(self) -> None:
        start, opening = self._start, self._opening
        assert start is not None
        assert opening is not None
        definition, journal, invocation, around = self._definition, self._journal, self._invocation, self._surroundings
        if opening.awakeables:
            journal.skip_awakeables(opening.awakeables)
        clock = HandlerClock(journal, around.clock)
        cancellation = Cancellation(journal)
        runner: AsyncRunner | ThreadRunner
        if definition.is_async:
            runner = AsyncRunner(invocation, journal, clock, cancellation, self._must_yield)
        else:
            runner = ThreadRunner(
                invocation,
                journal,
                cancellation,
                around.handler_threads,
                self._rested,
                self._must_yield,
                definition.function,
            )
        context = HandlerContext(definition, invocation, journal, runner, clock, around.clock, cancellation)
        context.state_sent = (start, opening)
        if self._inherited is not None:
            context.inherit_state(self._inherited)
        context.retried = (start.retry_count_since_last_stored_entry, start.duration_since_last_stored_entry)
        self._runner, self._context, self._start = runner, context, None
        invocation.attempt_under_way = self
        try:
            if not (invocation.body or journal.has_commands):
                name = argument_in_url(definition, invocation.raw_headers)
                if name is not None:  # and would be left at its default
                    raise InvalidValue(f"`{name}` stands behind the ? of the URL; arguments go into the body, as JSON")
            args, kwargs = definition.resolved()[0].decode(invocation.body)
        except InvalidValue as error:
            words = f"input of {definition.path} is not valid: {error}"
            # What has got on has been valid before: then it is the code that has changed, and that can be mended.
            problem = InvalidValue(words) if journal.has_commands else TerminalError(words, code=400)
            self._finish(Outcome(error=problem))
            return
        function = definition.function
        args.insert(0, context)
        if definition.interceptors:
            context.interception = Interception(definition, invocation, args[1:], kwargs)
            function, args, kwargs = context.interception.handler(context), [], {}
        variables = around.context.copy()
        if invocation.trace is not None:
            variables.run(invocation.trace.enter)
        runner.start(function, args, kwargs, variables)

    def _must_yield(self) -> bool:
        return self._surroundings.slices.must_yield(self.advance)

    # ---------------------------------------------------------------- the handler rests

    def _rested(self) -> None:
        """The handler has seen everything there is, or has ended."""
        if self.phase is not OVER:
            try:
                self._rest()
            except Exception as error:  # noqa: BLE001 - it is reported
                self._break(error)

    def _rest(self) -> None:
        journal, context, runner = self._journal, self._context, self._runner
        assert runner is not None
        assert context is not None
        outcome = runner.outcome
        adopts = self._may_adopt and self._adopt_steps(context)
        if self._emitter is not None:
            self._emitter.flush()
        if outcome is None:
            journal.check_all_issued(ends=False)
        if journal.failure is not None:
            if isinstance(journal.failure, BegunAnew):
                self._end(encode_frame(MessageType.CHECKPOINT, journal.failure.checkpoint.SerializeToString()))
            else:
                self.fail(journal.failure)
            return
        if outcome is not None:
            self._finish(outcome)
            return
        steps: list[Step] = []
        if context.new_steps:
            if self._is_speculative:
                return  # No step starts before the calls ahead are durable; the confirmation leads here again.
            # What was recorded, and given up again by now (a timeout, a cancellation), is not begun once more.
            steps = [step for step in context.new_steps if not step.is_settled]
            context.new_steps = []
        if journal.out:
            if steps and not journal.urgent and not adopts:
                self._hold(journal.take_out())
            else:
                self._send(journal.take_out())
        if steps and self._runner is not None:  # Sending fails the attempt if the codec raises.
            self._create_steps().start(steps)
        if adopts and self._steps is not None:
            self._steps.resume_adopted()
        if self._leave_by_ms is not None or runner.wanted:
            self._leave_if_wished()
            if self.phase is not RUNNING:
                return
        if journal.signals is not None and (awaited := journal.signals.awaited_ids()) != self._told_signals:
            self._told_signals = awaited
            self._stream.send([awaiting_frame(awaited)])

    def _create_steps(self) -> AttemptSteps:
        if self._steps is None:
            executor, journal = self._surroundings.steps, self._journal
            is_acknowledged = self._opening is not None and self._opening.features >= ACK_FEATURES
            results = journal.proposed if is_acknowledged else None
            self._steps = AttemptSteps(self, executor, self._invocation, journal.command_bytes_max, results)
        return self._steps

    def _adopt_steps(self, context: HandlerContext) -> bool:
        """After the replay, continue the steps that earlier attempts left. Return whether any were in this process."""
        assert self._opening is not None
        self._may_adopt = False
        recorded = self._opening.failed_steps if context.new_steps else ()
        if recorded:
            restore_failures(context.new_steps, recorded)
        detached = self._surroundings.steps.detached.take(self._invocation, self._surroundings)
        if detached:
            context.new_steps = self._create_steps().adopt(detached, context.new_steps)
        if recorded and self.node_retries_steps:
            context.new_steps = self._create_steps().continue_back_offs(context.new_steps, recorded)
        return bool(detached)

    @property
    def node_retries_steps(self) -> bool:
        return self._opening is not None and self._opening.step_reports

    def send_report(self, report: ep.StepReport) -> None:
        if self._emitter is not None:
            self._emitter.flush()
        self._send([encode_frame(MessageType.STEP_REPORT, report.SerializeToString())])

    def step_stopped(self) -> None:
        if self._runner is not None and (self._leave_by_ms is not None or self._runner.wanted):
            self._leave_if_wished()

    def propose(self, frame: bytes) -> None:
        """Send the result of a step; it reaches the handler once it is recorded."""
        if self._emitter is not None:
            self._emitter.flush()
        self._send([frame])
        if self._runner is not None and (self._leave_by_ms is not None or self._runner.wanted):
            self._leave_if_wished()

    @property
    def emitter(self) -> Emitter:
        """Raises RetryableError when the node can't store what is emitted."""
        with _FIRST_ITEM:
            if self._emitter is None:
                assert self._opening is not None, "the attempt is under way"
                self.check_features("emit something")
                opening = self._opening
                self._emitter = Emitter(
                    self, self._surroundings.loop, self._surroundings.thread, opening.items, opening.step_items
                )
                self._emitter.kept_ms = self._definition.stream_kept_ms
            return self._emitter

    def check_features(self, what: str) -> None:
        if self._opening is None or self._opening.features < 1:
            raise RetryableError(
                f"to {what} has to wait until all nodes of the cluster are of the release that can do it"
            )

    def send_items(self, frames: list[bytes]) -> None:
        self._send(frames)

    @property
    def hides_values(self) -> bool:
        return self._payloads is not None

    def run_again(self, step: Step) -> None:
        emitter, opening = self._emitter, self._opening
        if emitter.has_step_items if emitter is not None else opening is not None and opening.step_items:
            self.emitter.add(step.completion_id, None)

    def tell_limit(self, step: Step, wanted: bool) -> None:
        self.check_features("run a step under a limit of the whole cluster")
        assert step.limit is not None
        limit = json.dumps(for_nodes(step.limit)) if wanted else ""
        message = ep.StepLimit(step=step.completion_id, limit=limit)
        self._send([encode_frame(MessageType.STEP_LIMIT, message.SerializeToString())])

    def report_thread(self, step: Step) -> None:
        if frames := self._thread_reports([step]):
            self._send(frames)

    def _thread_reports(self, steps: list[Step]) -> list[bytes]:
        """Return the frames that report the steps' threads as still running, if the node understands them."""
        if self._opening is None or self._opening.features < 2:
            return []
        reports = (ep.StepLimit(step=step.completion_id, thread_runs=True) for step in steps)
        return [encode_frame(MessageType.STEP_LIMIT, report.SerializeToString()) for report in reports]

    def show_life(self) -> None:
        """A step or a replay may take long, in silence: the node must not take the handler for stuck. To be called
        each second, on the event loop, so that a process which does not go on says nothing."""
        if self._invocation.logged:
            self._send([])
        if self._journal.known_left and self._journal.delivered > self._replayed:
            self._replayed = self._journal.delivered
            self._stream.send([EXECUTING])
        if self._steps is not None:
            self._steps.release_recorded()
        if self._steps:
            stuck = self._surroundings.steps.stuck
            message = pb.AwaitingOnMessage(executing_side_effects=True, note=stuck) if stuck else None
            self._stream.send(
                [EXECUTING if message is None else encode_frame(MessageType.AWAITING_ON, message.SerializeToString())]
            )

    # ---------------------------------------------------------------- to the node

    def _hold(self, frames: list[bytes]) -> None:
        if self._held:
            self._held += frames
        else:
            self._held = frames
            self._surroundings.held.add(self, self._is_traced)

    def _take_held(self) -> list[bytes]:
        held, self._held = self._held, []
        self._surroundings.held.discard(self)
        return held

    def let_go(self) -> None:
        """Send what was held, if it is still here."""
        if self._held:
            self._send([])

    def _send(self, frames: list[bytes]) -> None:
        if self._held:
            frames = self._take_held() + frames
        if self._invocation.logged:
            frames = [self._log_lines(), *frames]
        if self._payloads is not None:
            try:
                frames = self._payloads.encode(frames)
            except CodecFailed as error:
                self.fail(error)
                return
        self._stream.send(frames)

    def _log_lines(self) -> bytes:
        return encode_frame(MessageType.LOG, self._invocation.take_lines())

    def _leave_if_wished(self) -> None:
        """Suspend, as the node or another handler asks for it, if nothing is under way here."""
        runner = self._runner
        if runner is None:
            return  # A step that failed at once has ended the attempt.
        if runner.resting and (self._steps is None or self._steps.is_idle):
            around = self._surroundings
            in_time = self._leave_by_ms is None or around.monotonic_ms() < self._leave_by_ms
            if around.leaves_at_once or not in_time or not self._awaits_proposal():
                self.suspend()

    def _awaits_proposal(self) -> bool:
        """Return whether the handler waits for a step's result, which the node is about to record."""
        waiters = map(self._journal.waiter, [] if self._steps is None else self._steps.proposed)
        return any(waiter is not None and waiter.awaited for waiter in waiters)

    def suspend(self) -> None:
        """Leave memory; the node starts the next attempt when what the handler waits for is there."""
        message = self._journal.suspension()
        if self._steps:
            message.waiting_completions[:] = sorted({*message.waiting_completions, *self._steps.awaiting_retry})
        self._end(encode_frame(MessageType.SUSPENSION, message.SerializeToString()))

    # ---------------------------------------------------------------- the handler has ended

    def _finish(self, outcome: Outcome) -> None:
        error = outcome.error
        assert self._context is not None
        left = self._context.new_steps
        if left and error is None and (names := ", ".join(step.name for step in left if not step.is_settled)):
            logger.warning(
                "%s has ended without waiting for %s: it did not run. Write %s",
                self._invocation.path,
                names,
                "`await` before ctx.run" if self._definition.is_async else "`.result()` behind ctx.run(...)",
            )
        output: pb.OutputCommandMessage | bytes | None
        try:
            output = self._answer(outcome.value) if error is None else self._failure(error)
        except TerminalError as problem:
            output, error = pb.OutputCommandMessage(failure=wire.to_failure(problem)), problem
        if output is None:
            assert error is not None
            self.fail(error)
            return
        try:
            self._output(output, error)
        except TerminalError as problem:  # it is too large
            self._output(pb.OutputCommandMessage(failure=wire.to_failure(problem)), problem)

    def _answer(self, value: Any) -> bytes:
        """Encode the Output command. Raises TerminalError."""
        definition = self._definition
        return commands.output(wire.write_value(definition.output, value, f"result of {definition.path}"))

    def _failure(self, error: BaseException) -> pb.OutputCommandMessage | None:
        """None: it is no final one."""
        terminal = final_cause(error)
        if terminal is None and self._journal.cancel_pending:
            # It fails before it gets to where Cancelled would be raised, and would do so in each attempt.
            terminal = Cancelled()
        return None if terminal is None else pb.OutputCommandMessage(failure=wire.to_failure(terminal))

    def _output(self, output: pb.OutputCommandMessage | bytes, error: BaseException | None) -> None:
        journal = self._journal
        journal.enter()
        try:
            journal.command(_OUTPUT, output, b"" if error is None else raised_at(error))
        except BaseException as mismatch:
            if mismatch is not journal.failure:
                raise
        finally:
            journal.leave()
        journal.check_all_issued(ends=True)
        if journal.failure is not None:
            self.fail(journal.failure)
        else:
            if self._surroundings.telemetry is not None:
                failure = None if isinstance(output, bytes) else output.failure.message
                self._surroundings.telemetry.end(self._invocation, failure)
            self._end(END)

    def fail(self, error: BaseException, step: Step | None = None, retry_ms: int | None = None) -> None:
        """End this attempt; the node tries again, or waits for somebody, see `error_message`."""
        message = self.describe_failure(advised(error), step, retry_ms)
        self._end(encode_frame(MessageType.ERROR, message.SerializeToString()))

    def describe_failure(self, error: BaseException, step: Step | None, retry_ms: int | None) -> pb.ErrorMessage:
        invocation, definition = self._invocation, self._definition
        message = error_message(error, step, retry_ms, gives_up=definition.gives_up)
        where = definition.path if step is None else f"step {step.name} of {definition.path}"
        what = invocation.path if step is None else f"step {step.name} of {invocation.path}"
        self._surroundings.failures.report(where, f"{what} ({invocation.id})", error, what_follows(message))
        self._surroundings.on_failure(invocation, error, step)
        return message

    def _break(self, error: Exception) -> None:
        """Something was raised where nobody expects it: nobody would hear of this attempt any more."""
        if self.phase is OVER:
            logger.error("%s (%s) raised at its end", self._invocation.path, self._invocation.id, exc_info=error)
            return
        try:
            self.fail(error)
        except Exception:
            logger.exception("%s (%s) can't say how it failed", self._invocation.path, self._invocation.id)
            self._journal.take_out()
            message = pb.ErrorMessage(code=500, message=type(error).__name__)
            self._end(encode_frame(MessageType.ERROR, message.SerializeToString()))

    def _end(self, last: bytes) -> None:
        frames = self._journal.take_out()
        if self._emitter is not None:
            frames += self._emitter.take()
        if self._held:
            frames = self._take_held() + frames
        if self._steps:
            frames = self._thread_reports(self._steps.with_running_threads()) + frames
        if self._invocation.logged:
            frames = [self._log_lines(), *frames]
        if last is END and self._context is not None and self._definition.type is _EXCLUSIVE:
            self.final_state = self._context.snapshot_state()
        self._over()
        if self._payloads is not None:
            try:
                *frames, last = self._payloads.encode([*frames, last])
            except CodecFailed as error:
                self.final_state = None
                frames, last = [], encode_frame(MessageType.ERROR, error_message(error).SerializeToString())
        self._stream.end(frames, last)

    def _over(self, detach: bool = False) -> None:
        self.phase = OVER
        runner, steps = self._runner, self._steps
        self._invocation.attempt_under_way = None
        if self._emitter is not None:
            self._emitter.close()
            self._emitter = None
        self._runner = self._context = self._start = self._opening = self._steps = None
        if self._held:
            self._take_held()
        if steps is not None:
            steps.close(detach)
        if runner is not None:
            runner.close()


def argument_in_url(definition: HandlerDefinition, headers: Sequence[pb.Header]) -> str | None:
    """The name of one of the handler's parameters that a request over HTTP has in its URL, where nobody reads it."""
    urls = [header.value for header in headers if header.key == PATH_HEADER]
    return definition.resolved()[0].in_query(urls[0]) if urls else None
