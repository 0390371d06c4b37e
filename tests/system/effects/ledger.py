"""Judges a run by what the outside world saw: the ledger in which steps, handlers and the storm note what they do.

All writers run on one machine, so their monotonic clocks agree.
"""

from __future__ import annotations

import os
import time
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import msgspec

CONTINUE_SECONDS_MAX = 15.0
"""A worker that a node takes for the last one begins steps for this long, unless they run at most once."""
DRAIN_SECONDS_MAX = 1.0
"""A step that got its thread just before its process began to drain may call its function this much later."""
EVERY_PROCESS = 0


class Event(msgspec.Struct, omit_defaults=True):
    """One line of the ledger.

    A step's function notes ``began``, and then ``returned`` or ``raised``. Its handler notes ``reached`` before it, and
    ``result``, ``failure`` or ``unknown`` after it, in every attempt. A process notes ``draining``, and ``until``
    when it may continue. The storm notes ``died``, and ``cut off`` with the time ``until`` which the process was out of
    reach.
    """

    what: str
    step: str = ""
    pid: int = msgspec.field(default_factory=lambda: os.getpid())
    at: float = msgspec.field(default_factory=lambda: time.monotonic())
    until: float = 0.0
    execution: int = 0  # Its number in the process. A thread that has timed out may end after its retry has begun.
    at_most_once: bool = False
    timeout: float | None = None
    max_attempts: int | None = None


def write(path: Path | str, event: Event) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    try:
        os.write(descriptor, msgspec.json.encode(event) + b"\n")
    finally:
        os.close(descriptor)


def read(path: Path) -> list[Event]:
    return sorted(msgspec.json.Decoder(Event).decode_lines(path.read_bytes()), key=lambda event: event.at)


def violations(events: list[Event]) -> list[str]:
    """Return a line for each broken rule. It starts with the rule, which a colon ends."""
    by_step = defaultdict(list)
    for event in events:
        by_step[event.step].append(event)
    faults = by_step.pop("", [])
    return [f"{rule}: {step}" for step, own in by_step.items() for rule in dict.fromkeys(_broken_rules(own, faults))]


def _broken_rules(own: list[Event], faults: list[Event]) -> Iterator[str]:
    def all_of(*kinds: str) -> list[Event]:
        return [event for event in own if event.what in kinds]

    def was_lost(event: Event, before: float) -> bool:
        """Whether the event's process died or was out of reach between the event and ``before``."""
        return any(
            fault.what in ("died", "cut off")
            and fault.pid in (event.pid, EVERY_PROCESS)
            and fault.at <= before
            and (fault.what == "died" or fault.until >= event.at)
            for fault in faults
        )

    def has_failed(began: Event, before: float) -> bool:
        ends = [event for event in all_of("returned", "raised") if event.at >= began.at]
        later = [event for event in ends if (event.pid, event.execution) == (began.pid, began.execution)]
        ended_at = min(later[0].at, before) if later else before
        # A step's clock starts a moment before it writes its line.
        has_timed_out = began.timeout is not None and ended_at - began.at >= began.timeout / 2
        return has_timed_out or bool(later and later[0].what == "raised" and later[0].at <= before)

    begins, failures = all_of("began"), all_of("failure", "unknown")
    for earlier, later in pairwise(begins):
        if earlier.at_most_once:
            yield "an at-most-once step began twice"
        elif not (has_failed(earlier, later.at) or was_lost(earlier, later.at)):
            yield "a step began again although it had not failed and its process was in reach"
    limit = begins[0].max_attempts if begins else None
    if limit is not None and sum(not was_lost(began, begins[-1].at) for began in begins) > limit:
        yield "a step began more often than max_attempts"
    for began in begins:
        if any(
            each.what == "draining" and each.pid == began.pid
            for each in faults
            if (each.at if began.at_most_once else max(each.at, each.until)) < began.at - DRAIN_SECONDS_MAX
        ):
            yield "a step began in a draining process"
    if all_of("result") and not all_of("returned"):
        yield "a handler got a result that no step returned"
    if not failures:
        return
    told = failures[0]
    if any(began.at > told.at for began in begins):
        yield "a step began after its failure was reported"
    earlier_begins = [began for began in begins if began.at <= told.at]
    if earlier_begins:
        if not any(has_failed(began, told.at) or was_lost(began, told.at) for began in earlier_begins):
            yield "a step was reported as failed although it ran undisturbed"
        return
    # No design can tell whether a process that is lost after its permission for a step's only execution has used it.
    lost = [reached for reached in all_of("reached") if was_lost(reached, told.at)]
    if told.what == "failure" and not any(reached.max_attempts == 1 for reached in lost):
        yield "a step was reported as failed although it never began"
    elif not lost:
        yield "the outcome of a step that never began is unknown"
