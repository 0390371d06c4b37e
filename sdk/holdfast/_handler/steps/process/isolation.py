"""Runs the suspects of a crash apart from each other, so that the next crash shows which of them is the culprit.

The process does this rather than a node, because it is what crashes, and it serves the partitions of all nodes. A
suspect's replay, and then each of its steps, needs a *turn*::

    IDLE ─▶ WAITING ─▶ ASKING ─▶ RUNNING ─▶ OVER

    WAITING  until no other turn runs, or its patience ends
    ASKING   it has told the node that it is about to run, and waits until the node knows

Patience bounds what the loss of a machine costs, since that makes suspects of thousands of healthy invocations. It
grows with each crash, so a culprit that shared its turn is alone at a later one. Work of others needs no turn.

A culprit will probably end the process again, which would leave the outcomes of at-most-once steps unknown. So its turn
waits until none of them runs, and further ones are *held* meanwhile and while it runs.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable
from enum import IntEnum, auto
from functools import partial
from itertools import count
from typing import Protocol
from zlib import crc32

from holdfast._handler.steps.model.step import AWAITING_START, Cancellable, Step
from holdfast.errors import TerminalError
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import HANDLER_CODE, MessageType, encode_frame

PATIENCE_MS = 4_000
"""After its first crash, a suspect waits for others for this to twice this time, depending on its id."""
WAVE_GAP_MS = 10_000
"""Suspects of one crash that arrive at most this far apart share their patience."""
PATIENCE_FACTOR = 5
PATIENCE_LEVEL_MAX = 8
CULPRIT_LEVELS = 2
"""A culprit is as patient as a suspect with this many more crashes."""
CULPRIT_DELAY_MS = 1_000
"""A culprit lets this time pass first, in which the other suspects arrive at a process that has just started."""
HOLD_MS_MAX = 60_000
"""How long a culprit holds at-most-once steps while it waits, and again while it runs. It may be innocent, and slow."""
HOLD_CHECK_MS = 50
UNCONFIRMED_MS = 10
"""In request-response mode the node can't answer, so a report gets this long to leave the process."""


class Clock(Protocol):
    def now_ms(self) -> int: ...
    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Cancellable: ...


class Phase(IntEnum):
    IDLE = auto()
    WAITING = auto()
    ASKING = auto()
    RUNNING = auto()
    OVER = auto()


class Turn:
    """The right of one replay, or of one execution of a step, to run. Only its own methods change it."""

    __slots__ = ("_begin", "_isolation", "_owner", "_step", "_timer", "holds_until_ms", "is_culprit", "number", "phase")

    def __init__(self, isolation: Isolation, owner: AttemptTurns, step: Step | None) -> None:
        self._isolation = isolation
        self._owner = owner
        self._step = step
        self._begin: Callable[[], None] | None = None  # until it is RUNNING
        self._timer: Cancellable | None = None  # ends WAITING, or ASKING if no answer can come
        self.number = HANDLER_CODE if step is None else step.completion_id
        self.phase = Phase.IDLE
        self.is_culprit = owner.is_culprit(self.number) and not (step is not None and step.policy.at_most_once)
        """A blamed step that runs at most once is harmless, because it is not called again."""
        self.holds_until_ms = 0

    def begin_holding(self) -> None:
        if self.is_culprit:
            self.holds_until_ms = self._isolation.clock.now_ms() + HOLD_MS_MAX

    def wait(self, begin: Callable[[], None], patience_ms: int) -> None:
        self.phase, self._begin = Phase.WAITING, begin
        self._timer = self._isolation.clock.call_later(patience_ms, partial(self._isolation.admit, self))

    def ask(self, is_alone: bool, begin: Callable[[], None] | None = None) -> None:
        """Tell the node that it is about to run."""
        self._stop_timer()
        self.phase, self._begin = Phase.ASKING, begin or self._begin
        self.report(is_alone, asks=self._owner.is_answered)
        if self.phase is Phase.ASKING and not self._owner.is_answered:
            self._timer = self._isolation.clock.call_later(0, self._run_unconfirmed)

    def _run_unconfirmed(self) -> None:
        """Start `UNCONFIRMED_MS` only now that the response's writer has had its turn on the event loop.

        If the loop stalls after the report, uvloop runs a timer that has become due before it runs that writer."""
        self._timer = self._isolation.clock.call_later(UNCONFIRMED_MS, self.run)

    def run(self) -> None:
        begin, self._begin, self.phase = self._begin, None, Phase.RUNNING
        if begin is not None:
            begin()

    def report(self, is_alone: bool, asks: bool = False) -> None:
        message = ep.Running(step=self.number, state=ep.Running.ALONE if is_alone else ep.Running.SHARED, asks=asks)
        if (step := self._step) is not None:
            message.name, message.has_own_limits = step.name, _has_own_limits(step)
        self._owner.send(message)

    def end(self, is_survived: bool) -> None:
        """``is_survived`` is whether the process has outlived what the turn was for, or that is no longer needed."""
        if self.phase is not Phase.OVER:
            self._stop_timer()
            has_reported, self.phase, self._begin = self.phase >= Phase.ASKING, Phase.OVER, None
            self._owner.ended(self, has_reported, is_survived)
            self._isolation.remove(self)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Isolation:
    """The turns of one process."""

    def __init__(self, clock: Clock, serves_one_request: bool) -> None:
        self.clock = clock
        self.serves_one_request = serves_one_request
        """Whether the platform keeps invocations apart and returns only whole responses, as AWS Lambda does."""
        self.keeps_apart = True
        """Whether turns wait for each other. They don't in a test's engine, whose clock stops while a step runs."""
        self.lone: Turn | None = None
        """The turn of a step that is no suspect, until something starts beside it; see `AttemptTurns.may_begin`."""
        self.flush: Callable[[], None] = lambda: None
        """Writes the pending frames of all sessions to their connections."""
        self.expedite: Callable[[], None] = lambda: None
        """Keeps those frames from waiting for a busy node. They leave when this loop iteration ends."""
        self.reported_by_ms = 0
        """An HTTP response can't be flushed, so no request starts its handler before this time; see `accompany`."""
        self.is_outcome_at_risk: Callable[[], bool] = lambda: False
        """Returns whether an at-most-once step runs in the process, or has asked to."""
        self.held: dict[Step, Callable[[], None]] = {}
        """The at-most-once steps that wait for a culprit, with the function that continues each."""
        self._is_checking = False
        self._running: set[Turn] = set()
        self._waiting: list[tuple[tuple[int, ...], int, Turn]] = []  # a heap; it skips turns that no longer wait
        self._arrivals = count()
        self._wave_ms: tuple[int, int] | None = None  # when the first and the last suspect of a wave arrived

    def wave_start_ms(self) -> int:
        """Record a suspect's arrival, and return since when suspects have kept arriving.

        Those of a lost machine come in batches, as capacity allows. Each batch must not wait as long again."""
        now_ms = self.clock.now_ms()
        first_ms, last_ms = self._wave_ms or (now_ms, now_ms)
        self._wave_ms = (first_ms if now_ms - last_ms <= WAVE_GAP_MS else now_ms, now_ms)
        return self._wave_ms[0]

    def enqueue(self, turn: Turn, rank: tuple[int, ...]) -> None:
        """Admit a waiting turn when none runs, and none of a lower ``rank`` waits."""
        heapq.heappush(self._waiting, (rank, next(self._arrivals), turn))
        self._admit_next()

    def admit(self, turn: Turn) -> None:
        """Let a waiting turn run, whatever else does."""
        if len(self._running) == 1:
            next(iter(self._running)).report(is_alone=False)
        self._running.add(turn)
        turn.begin_holding()
        turn.ask(is_alone=len(self._running) == 1)

    def remove(self, turn: Turn) -> None:
        if turn is self.lone:
            self.lone = None
        elif turn in self._running:
            self._running.remove(turn)
            if len(self._running) == 1:
                next(iter(self._running)).report(is_alone=True)
            self._admit_next()

    def accompany(self) -> None:
        """Report that `lone` is no longer alone. The newcomer may end the process, so the report leaves first."""
        lone, self.lone = self.lone, None
        if lone is not None:
            lone.report(is_alone=False)
            self.flush()
            self.reported_by_ms = self.clock.now_ms() + UNCONFIRMED_MS

    def _admit_next(self) -> None:
        while self._waiting and not self._running:
            turn = self._waiting[0][2]
            if turn.phase is Phase.WAITING and turn.is_culprit and self.is_outcome_at_risk():
                if not turn.holds_until_ms:
                    turn.begin_holding()
                self._check_later()
                return
            heapq.heappop(self._waiting)
            if turn.phase is Phase.WAITING:
                self.admit(turn)

    def holds_back(self, step: Step, proceed: Callable[[], None]) -> bool:
        """Return whether an at-most-once step in AWAITING_START must wait. If so, ``proceed`` is called later."""
        if not self._has_holder():
            return False
        self.held[step] = proceed
        self._check_later()
        return True

    def _has_holder(self) -> bool:
        turns = self._running or [turn for _, _, turn in self._waiting[:1] if turn.phase is Phase.WAITING]
        return self.keeps_apart and any(turn.holds_until_ms > self.clock.now_ms() for turn in turns)

    def _check_later(self) -> None:
        """Poll, so that the end of an ordinary step has nothing to report here."""
        if not self._is_checking:
            self._is_checking = True
            self.clock.call_later(HOLD_CHECK_MS, self._check)

    def _check(self) -> None:
        self._is_checking = False
        self._admit_next()
        held, self.held = self.held, {}
        for step, proceed in held.items():
            if step.phase is AWAITING_START and not self.holds_back(step, proceed):
                proceed()


class TurnsOwner(Protocol):
    """The attempt of an `AttemptTurns`."""

    def send_frames(self, frames: list[bytes]) -> None: ...
    def send_report(self, report: ep.StepReport) -> None: ...
    def advance(self) -> None: ...


class AttemptTurns:
    """The turns of one attempt. It is acquitted when its replay, and the steps that were open then, have ended."""

    def __init__(self, isolation: Isolation, owner: TurnsOwner, opening: ep.Open) -> None:
        self._isolation = isolation
        self._owner: TurnsOwner | None = owner  # None once the attempt has ended
        self._crashes = opening.crashes
        self._culprits = frozenset(opening.culprits)
        self._is_single_attempt = opening.max_attempts == 1
        self._patient_since_ms = isolation.wave_start_ms() if opening.crashes == 1 else isolation.clock.now_ms()
        self._spread = 1 + crc32(b"%d %b" % (opening.crashes, opening.invocation_id.encode())) / 2**32
        self._turns: dict[int, Turn] = {}
        self._is_hurried = False  # `hurry` may come while the attempt waits for a slot, and has no turn yet
        self._answers: set[int] = set()  # those that came with the request
        self._unproven: set[int] = {HANDLER_CODE} if opening.crashes else set()
        self.is_answered = isolation.serves_one_request or not opening.request_response
        """Whether the node answers a report, if need be in a further request."""

    @property
    def is_suspect(self) -> bool:
        return bool(self._unproven)

    def is_culprit(self, number: int) -> bool:
        return number in self._culprits and self.is_suspect

    @property
    def is_waiting(self) -> bool:
        """Whether its replay or one of its steps waits for other suspects."""
        return any(turn.phase is Phase.WAITING for turn in self._turns.values())

    @property
    def awaiting_request(self) -> list[int]:
        """The completion ids of the steps that can begin only in a further request."""
        if not self._isolation.serves_one_request:
            return []
        return [number for number, turn in self._turns.items() if turn.phase is Phase.ASKING]

    # ---------------------------------------------------------------- the replay

    def may_replay(self) -> bool:
        """Return whether the handler may start. If not, the attempt is advanced when it may."""
        if HANDLER_CODE not in self._unproven or self._isolation.serves_one_request:
            return True
        assert self._owner is not None, "an attempt that has ended does not start its handler"
        turn = self._turns.get(HANDLER_CODE)
        if turn is None:
            turn = self._turns[HANDLER_CODE] = Turn(self._isolation, self, None)
            self._enqueue(turn, self._owner.advance)
            if self._is_hurried:
                self.hurry()
        return turn.phase is Phase.RUNNING

    def report_held_up(self) -> None:
        """Report that the replay waits for capacity. The node would blame a suspect that stays silent."""
        if HANDLER_CODE in self._unproven and not (self._turns or self._isolation.serves_one_request):
            self.send(ep.Running(step=HANDLER_CODE))

    def hurry(self) -> None:
        """Let the replay start without waiting any longer, because the attempt is to suspend."""
        self._is_hurried = True
        turn = self._turns.get(HANDLER_CODE)
        if turn is not None and turn.phase is Phase.WAITING:
            self._isolation.admit(turn)

    def replayed(self, steps: Iterable[Step]) -> None:
        """End the replay's turn. ``steps`` are those that are about to start."""
        if HANDLER_CODE not in self._unproven:
            return
        for step in steps:
            if not step.is_settled:
                self._unproven.add(step.completion_id)
                self._turn_of(step)
        (self._turns.get(HANDLER_CODE) or Turn(self._isolation, self, None)).end(is_survived=True)

    def acquit(self) -> None:
        """Report that the lost attempts were not this invocation's fault."""
        self._unproven.clear()
        if (turn := self._turns.get(HANDLER_CODE)) is not None:
            turn.end(is_survived=True)
        if self._owner is not None:
            self._owner.send_report(ep.StepReport(resumed=True))

    # ---------------------------------------------------------------- steps

    def exhaustion(self, step: Step, now_ms: int) -> TerminalError | None:
        """Return the error with which a step gives up, if the crashes that it is blamed for have used up its policy."""
        if step.completion_id not in self._culprits or not self.is_suspect or step.retry is None:
            return None
        if not step.retry.exhausted(step.failures, step.total_elapsed_ms(now_ms)):
            return None
        times = "once" if step.failures == 1 else f"{step.failures} times"
        return TerminalError(f"step {step.name!r} failed {times}, the last time because its app crashed or was cut off")

    def may_begin(self, step: Step, begin: Callable[[], None], is_only_step: bool) -> bool:
        """Return whether a step may begin now. If not, ``begin`` is called when it may.

        A step that is no suspect reports only its last permitted execution, and only as the process's only step. A
        crash is then its fault, and the node must know that: trying it again to find out would exceed its policy.
        """
        isolation = self._isolation
        if step.completion_id in self._answers:
            self._answers.remove(step.completion_id)
            self._turn_of(step).run()
            return True
        is_last = is_last_execution(step) or (self._is_single_attempt and not _has_own_limits(step))
        if not (self.is_suspect or (is_last and (is_only_step or isolation.serves_one_request))):
            return True
        step.await_start()
        turn = self._turn_of(step)
        if isolation.serves_one_request:
            turn.ask(is_alone=True)
        elif self.is_suspect:
            self._enqueue(turn, begin)
        else:
            isolation.lone = turn
            turn.ask(is_alone=True, begin=begin)
        return False

    def answered(self, number: int) -> None:
        """Handle the node's answer to a report."""
        turn = self._turns.get(number)
        if self._isolation.serves_one_request:
            self._answers.add(number)
        elif turn is not None and turn.phase is Phase.ASKING:
            turn.run()

    def _turn_of(self, step: Step) -> Turn:
        turn = self._turns.get(step.completion_id)
        if turn is None:
            turn = self._turns[step.completion_id] = Turn(self._isolation, self, step)
            step.take_turn(turn)
        return turn

    # ---------------------------------------------------------------- for its turns

    def _enqueue(self, turn: Turn, begin: Callable[[], None]) -> None:
        isolation, is_culprit = self._isolation, turn.number in self._culprits
        level = min(self._crashes - 1 + CULPRIT_LEVELS * is_culprit, PATIENCE_LEVEL_MAX)
        until_ms = self._patient_since_ms + int(PATIENCE_MS * PATIENCE_FACTOR**level * self._spread)
        turn.wait(begin, max(0, until_ms - isolation.clock.now_ms()))
        rank = (is_culprit, turn.number != HANDLER_CODE, self._crashes)  # A replay is short.
        if not isolation.keeps_apart:
            isolation.admit(turn)
        elif is_culprit:
            isolation.clock.call_later(CULPRIT_DELAY_MS, partial(isolation.enqueue, turn, rank))
        else:
            isolation.enqueue(turn, rank)
        if turn.phase is Phase.WAITING:
            self.send(ep.Running(step=turn.number))

    def send(self, message: ep.Running) -> None:
        if self._owner is not None:
            self._owner.send_frames([encode_frame(MessageType.RUNNING, message.SerializeToString())])
            self._isolation.expedite()  # A crash is blamed by the reports that have left the process.

    def ended(self, turn: Turn, has_reported: bool, is_survived: bool) -> None:
        self._turns.pop(turn.number, None)
        if has_reported:
            self.send(ep.Running(step=turn.number))
        if is_survived and turn.number in self._unproven:
            self._unproven.remove(turn.number)
            if not self._unproven:
                self.acquit()

    def close(self) -> None:
        """End with the attempt, before its steps do. A step that is detached keeps its turn."""
        self._owner = None
        if (turn := self._turns.get(HANDLER_CODE)) is not None:
            turn.end(is_survived=False)


def is_last_execution(step: Step) -> bool:
    """Return whether the step's own policy allows no execution after the next one."""
    limit = None if step.retry is None else step.retry.max_attempts
    return limit is not None and step.failures + 1 >= limit and not step.policy.at_most_once


def _has_own_limits(step: Step) -> bool:
    """Return whether the step's own policy ends its retries. An endless one leaves crashes to the handler's policy."""
    if step.policy.at_most_once:
        return True
    policy = step.retry
    return policy is not None and (policy.max_duration is not None or (policy.max_attempts or math.inf) < math.inf)
