"""Checks the guarantees for single calls: results, signals, streams, retries, cancellation, expiry and versions."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

from tests.programs.pairs import scenario as s
from tests.programs.pairs.handlers import BACKOFF_SECONDS, EXHAUSTED, UNKNOWN
from tests.programs.pairs.history import INSTANT, History, Invocation, Span, Violation, root_of

CANCELLED, KILLED, EXPIRED = (409, "cancelled"), (409, "killed"), 408
JITTER = 0.5
"""The share of a retry's delay by which the node may shorten it."""


def check(history: History) -> Iterator[Violation]:
    for name, call, invocation in history.calls():
        for each in (
            _outcome,
            _pause,
            _expiry,
            _cancellation,
            _results,
            _signals,
            _stream,
            _retries,
            _steps,
            _versions,
        ):
            for violated, detail in each(history, name, call, invocation):
                yield Violation(violated, f"{name}: {detail}")
    if history.scenario.has_codec:
        for kind in sorted(history.on_disk):
            yield Violation(f"codec.hides_{kind}", "such a value is on the node's disk in plain text")


Findings = Iterator[tuple[str, str]]


def _outcome(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """Every call is one invocation, which ends, and fails only for a reason that a user gave."""
    root = history.invocations[root_of(name)]
    if invocation.started < invocation.accepted + call.delay - INSTANT < math.inf:
        yield "call.keeps_its_delay", f"accepted at {invocation.accepted:g}, started at {invocation.started:g}"
    if len(invocation.ids) != 1 or invocation.accepted == math.inf:
        yield "call.is_one_invocation", f"it has the ids {sorted(invocation.ids)}, and may be another call's"
    elif invocation.ended == math.inf:
        yield "call.ends", f"accepted at {invocation.accepted:g}, with {len(invocation.attempts)} attempts"
    elif invocation.failure is not None:
        has_reason = (
            (invocation.failure == CANCELLED and cancellations(history, name) > 0)
            or (invocation.failure == KILLED and root.killed is not None)
            or (
                invocation.is_overdue
                and invocation.ended > invocation.accepted + (call.deadline_seconds or math.inf) - INSTANT
            )
            or (invocation.failure[0] == EXPIRED and not invocation.is_overdue and call.expires_seconds is not None)
            or (invocation.failure[0] == s.FATAL and any(each.work.is_fatal for each in invocation.executions))
        )
        if not has_reason:
            yield "call.succeeds", f"it failed with {invocation.failure}"


def cancellations(history: History, name: str) -> int:
    """How many cancellations may reach a call: from its caller, as the failure of a callee, from its schedule, or at a
    deadline. Shared work gets only those that name it."""
    root = root_of(name)
    caller, _, index = name.rpartition("/")
    if caller and getattr(history.call(caller).operations[int(index)], "is_shared", False):
        return int(history.invocations[name].cancelled is not None)
    ordered = sum(root_of(other) == root and each.cancelled is not None for other, each in history.invocations.items())
    first, deadline = history.invocations[root], history.call(root).deadline_seconds
    ordered += deadline is not None and first.accepted + deadline < first.ended + INSTANT
    schedules = history.scenario.schedules
    return ordered + any(root.startswith(f"{each.call.name}@") and each.overlap == "cancel" for each in schedules)


def _pause(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A paused call starts no attempt, unless it is cancelled, or its running attempt is restarted after a crash."""
    for pause in history.pauses():
        if invocation.started < pause.start - INSTANT and not cancellations(history, name):
            for attempt in invocation.attempts:
                is_restarted = any(outage.touches(attempt.start, attempt.start) for outage in history.node_outages)
                if pause.start + INSTANT < attempt.start < pause.end - INSTANT and not is_restarted:
                    yield "pause.holds", f"paused at {pause}, it ran at {attempt}"


def _expiry(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A call that has not started in time ends with 408, and no other call does."""
    if call.expires_seconds is None:
        return
    deadline = invocation.accepted + call.delay + call.expires_seconds
    if invocation.attempts and invocation.reached_app > deadline + INSTANT:
        yield "expires.never_starts_late", f"it expired at {deadline:g} and started at {invocation.started:g}"
    if invocation.failure is not None and invocation.failure[0] == EXPIRED and not invocation.is_overdue:
        if invocation.ended < deadline - INSTANT:
            yield "expires.not_early", f"it was to expire at {deadline:g} and did at {invocation.ended:g}"
        if invocation.attempts and not history.is_disturbed(invocation.started, invocation.started):
            yield "expires.spares_started_calls", f"it started at {invocation.started:g} and ended with 408"


def _cancellation(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A cancelled call compensates and gets no further; a killed one runs no more code. A second
    cancellation may interrupt the compensation."""
    root = history.invocations[root_of(name)]
    killed = root.killed
    if killed is not None and invocation.ended > killed + INSTANT and not history.is_disturbed(killed, killed):
        yield "kill.ends_at_once", f"killed at {killed:g}, ended at {invocation.ended:g}"
    has_run = any(
        each.start < invocation.ended - INSTANT and not history.is_disturbed(each.start, each.start)
        for each in invocation.attempts
    )
    is_cancelled = invocation.failure == CANCELLED or invocation.is_overdue
    if is_cancelled and has_run and not invocation.undone and cancellations(history, name) == 1:
        yield "cancel.compensates", f"it ran from {invocation.started:g} and was cancelled without its compensation"
    if invocation.undone and not is_cancelled and invocation.failure != KILLED and invocation.ended < math.inf:
        yield "cancel.is_the_outcome", f"it compensated, and then ended with {invocation.results or invocation.failure}"
    if invocation.cancelled is None:
        return
    if invocation.cancelled + INSTANT < min([invocation.reached_app, *invocation.turned_away]):
        if invocation.ended > invocation.cancelled + INSTANT:
            yield "cancel.ends_waiting_calls", f"cancelled at {invocation.cancelled:g}, ended at {invocation.ended:g}"
    elif invocation.cancelled + INSTANT < invocation.reached_app and invocation.executions:
        yield "cancel.starts_no_step", f"cancelled while its app was away, it ran a step at {invocation.executions[0]}"
    late = [
        each for each in invocation.executions
        if (each.start if each.work.in_thread else each.end) > invocation.cancelled + INSTANT
    ]  # fmt: skip
    if invocation.results is not None and any(each.outcome == "succeeded" for each in late):
        yield "cancel.interrupts", f"cancelled at {invocation.cancelled:g}, it still waited for its step at {late[-1]}"


def _results(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A step's result is that of its last execution, a call's that of its callee, and a sleep lasts."""
    if invocation.results is None:
        return
    own, *results = invocation.results
    if own != s.secret("result", name if "/" in name else call.name) or len(results) != len(call.operations):
        yield "call.has_own_result", f"it returned {invocation.results}"
        return
    for index, (operation, result) in enumerate(zip(call.operations, results, strict=True)):
        match operation:
            case s.Work(at_most_once=True) if result == UNKNOWN:
                visits = [visit for visit in invocation.visits if visit.index == index]
                expected: Any = UNKNOWN if history.is_disturbed(visits[0].start, visits[-1].end) else "a result"
            # After a cancellation the handler waits for the thread, and so it does not see the timeout.
            case s.Work(late="last") if result == EXHAUSTED or not cancellations(history, name):
                expected = EXHAUSTED
            case s.Work(attempts_max=None):
                executions = sum(each.index == index for each in invocation.executions)
                expected = [s.secret("step", name), index, executions]
            case s.Work():
                expected = EXHAUSTED
            case s.Invoke():
                callee = history.invocations[f"{name}/{index}"]
                expected = callee.results if callee.failure is None else callee.failure[0]
            case s.Sleep(seconds):
                visits = [visit for visit in invocation.visits if visit.index == index]
                slept = min(visit.end for visit in visits if visit.is_complete) - visits[0].start
                result, expected = slept > seconds - INSTANT, True
            case _:
                continue
        if result != expected:
            yield "call.results", f"operation {index}, {operation}, gave {result} instead of {expected}"


def _signals(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """Each signal is received once, in order, whatever checkpoints come between. Only unread ones are listed."""
    listed = Counter(each for each in invocation.unconsumed if each != s.GIVE_UP)
    if listed - Counter(invocation.signals if invocation.results is None else ()):
        yield "signal.is_listed_if_unread", f"it was sent {invocation.signals}, and {list(listed)} are listed"
    if invocation.results is None:
        return
    received: list[str] = []
    for operation, result in zip(call.operations, invocation.results[1:], strict=False):
        if isinstance(operation, s.Poll | s.Drain) and result is not None:
            received += result if isinstance(operation, s.Drain) else [result]
    if s.END in received and s.GIVE_UP in received:
        received.remove(s.GIVE_UP)
    if received != invocation.signals:
        yield "signal.is_delivered", f"it was sent {invocation.signals} and received {received}"


def _stream(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """Every reader gets the handler's items once, and a step's items from the execution that gave its result."""
    if invocation.ended == math.inf:
        return
    if name == root_of(name) and "@" not in name and invocation.live_items != invocation.late_items:
        yield "stream.readers_agree", f"{invocation.live_items} while it ran, {invocation.late_items} afterwards"
    # The manual does not say whether the items of a step that failed for good, or was cancelled, remain.
    expected, unspecified = [], set()
    for index, operation in enumerate(call.operations):
        work = operation.idle if isinstance(operation, s.Poll) else operation
        executions = [each for each in invocation.executions if each.index == index]
        is_complete = any(visit.index == index and visit.is_complete for visit in invocation.visits)
        is_cut_off = isinstance(work, s.Work) and work.at_most_once and history.is_disturbed(0, math.inf)
        if not is_complete or is_cut_off or (isinstance(work, s.Work) and work.attempts_max is not None):
            unspecified.add(index)
        elif isinstance(operation, s.Emit):
            expected.append([s.secret("item", name), index])
        elif isinstance(work, s.Work) and executions:
            expected += [[s.secret("item", name), index, len(executions), item] for item in range(work.items)]
    items = [item for item in invocation.late_items if item[1] not in unspecified]
    if any(isinstance(each, s.Work) and each.beside_next for each in call.operations):
        items.sort(key=lambda item: item[1])
    if items != (expected[: len(items)] if invocation.failure == KILLED else expected):
        yield "stream.items", f"{items} instead of {expected}"


def _retries(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A failed step backs off, and runs as often as its policy says. An absent app uses up no attempts.
    Resuming an invocation retries it at once, and starts its count again."""
    is_cancelled = any(attempt.saw_cancellation for attempt in invocation.attempts)
    for earlier, later in pairwise(sorted(invocation.executions, key=lambda each: each.index)):
        if earlier.index != later.index or is_cancelled:
            continue
        if later.start < earlier.end and not history.is_disturbed(earlier.start, later.start):
            yield "step.one_at_a_time", f"it ran at {earlier} and also at {later}"
        if earlier.work.times_out:
            continue
        is_lost = history.is_disturbed(earlier.end, earlier.end)
        if earlier.outcome == "succeeded" and not history.is_disturbed(earlier.start, earlier.end):
            yield "step.runs_once", f"it succeeded at {earlier} and ran again at {later}, without a crash"
        is_resumed = any(pause.touches(later.start, later.start) for pause in history.pauses())
        if (
            earlier.outcome == "failed"
            and not is_lost
            and not is_resumed
            and later.start < earlier.end + BACKOFF_SECONDS * JITTER
        ):
            yield "retry.backs_off", f"it failed at {earlier} and ran again at {later}"
    for index, work in enumerate(call.operations):
        if invocation.results is not None and isinstance(work, s.Work) and work.attempts_max is not None:
            visits = [visit for visit in invocation.visits if visit.index == index]
            crashes = sum(history.is_disturbed(visit.end, visit.end) for visit in visits)
            executions = sum(each.index == index for each in invocation.executions)
            is_resumed = any(pause.touches(visits[0].start, visits[-1].end) for pause in history.pauses())
            if abs(executions - work.attempts_max) > crashes and not is_resumed:
                yield "retry.max_attempts", f"{executions} executions and {crashes} crashes for {work}"


def _steps(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A step with ``at_most_once`` has one execution. Any other continues from the progress of the one before it,
    unless a crash has lost that."""
    for earlier, later in pairwise(sorted(invocation.executions, key=lambda each: each.index)):
        if earlier.index != later.index:
            continue
        if later.work.at_most_once:
            yield "step.at_most_once", f"it ran at {earlier} and again at {later}"
        is_lost = later.continued_from < earlier.number and history.is_disturbed(earlier.start, earlier.start)
        if later.continued_from != earlier.number and not (is_lost or later.work.in_thread):
            yield "step.progress", f"execution {later.number} at {later} continued from {later.continued_from}"


def _versions(history: History, name: str, call: s.ScriptedCall, invocation: Invocation) -> Findings:
    """A call starts, and continues after a checkpoint, with the latest code. In between it stays with its code, unless
    that is replaced in place. Only a stored command or a suspension binds it to its code."""

    def may_have_stored_nothing(attempt: Span) -> bool:
        operations = [call.operations[visit.index] for visit in invocation.visits if visit.attempt is attempt]
        only_awaited_signals = operations == [s.Drain()]  # That issues no command.
        return history.is_disturbed(attempt.start, attempt.end if only_awaited_signals else attempt.start)

    replaced = [(time, each.version) for time, each in history.done(s.Deploy) if each.take_over]
    for before, attempt in zip([None, *invocation.attempts], invocation.attempts, strict=False):
        latest = history.versions(attempt.start, attempt.start)
        if before is None or before.life != attempt.life:
            since = invocation.accepted if before is None else before.end
            lost = [time for time in invocation.sent if since - INSTANT < time < attempt.start]
            allowed = history.versions(min([*lost, attempt.start]), attempt.start)
        else:
            allowed = {before.version} | {new for time, new in replaced if before.start - INSTANT <= time}
            same_life = [each for each in invocation.attempts if each.life == attempt.life]
            if all(map(may_have_stored_nothing, same_life[: same_life.index(attempt)])):
                allowed |= latest
        if attempt.version not in allowed:
            yield "deploy.version", f"its attempt at {attempt} ran version {attempt.version}, not {sorted(allowed)}"
