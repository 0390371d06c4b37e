"""Tells the node, with each heartbeat, about the waits for running steps and their threads.

A journal does not show which steps a saga waits for, or why a retry that is due has not begun.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from operator import attrgetter

from holdfast._handler.steps.model.step import RUNNING, Step
from holdfast_proto.journal.framing import STEP_WAITS_MAX
from holdfast_proto.protocol_pb2 import StepWait

NAME_CHARACTERS_MAX = 200
"""A step's name may be as long as a frame, and a heartbeat repeats it every second."""


class StepWaits:
    """The waits of one attempt. Each is timed from the first heartbeat that has it."""

    def __init__(self) -> None:
        self._since_ms: dict[tuple[int, int], int] = {}  # by completion id and kind

    @property
    def has_reported(self) -> bool:
        """Whether the node knows of a wait, which only a further heartbeat can end."""
        return bool(self._since_ms)

    def report(
        self,
        steps: Iterable[Step],
        held: Mapping[Step, tuple[StepWait.Kind.ValueType, str]],
        threads: Mapping[int, str],
        before_undos: Container[int],
        *,
        stop: StepWait.Kind.ValueType,
        is_cancel_postponed: bool,
        now_ms: int,
    ) -> list[StepWait]:
        """``before_undos`` has the completion ids of the steps that a saga waits for. ``threads`` has the names of
        the steps whose threads have outlived their timeouts. ``held`` is `Retries.held`. ``stop`` is what waits
        for the steps that were asked to stop."""
        found = {(number, StepWait.UNDOS): (name, "") for number, name in threads.items() if number in before_undos}
        for step in steps:
            argument = ""
            if step in held:
                kind, argument = held[step]
            elif step.phase is RUNNING and step.is_commit and is_cancel_postponed:
                kind = StepWait.CANCELLATION
            elif step.phase is RUNNING and step.completion_id in before_undos:
                kind = StepWait.UNDOS
            elif step.phase is RUNNING and step.is_stopping:
                kind = stop
            elif step.phase is RUNNING and step.delays_error:
                kind = StepWait.FAILED_AGENT
            elif step.has_timed_out:
                kind = StepWait.TIMED_OUT
            else:
                continue
            found[step.completion_id, kind] = step.name, argument
        self._since_ms = {key: self._since_ms.get(key, now_ms) for key in found}
        waits = [
            StepWait(
                step=number,
                name=name[:NAME_CHARACTERS_MAX],
                kind=kind,
                waited_ms=now_ms - self._since_ms[number, kind],
                argument=argument,
            )
            for (number, kind), (name, argument) in found.items()
        ]
        return sorted(waits, key=attrgetter("kind", "step"))[:STEP_WAITS_MAX]
