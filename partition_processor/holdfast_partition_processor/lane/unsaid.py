"""What the leader has heard of calls and the log has not: columns that grow until the log takes its next batch."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import chain
from operator import attrgetter
from typing import Any

import msgspec

from holdfast_partition_processor.lane.lane_call import LaneCall
from holdfast_partition_processor.machine.many import Frames
from holdfast_partition_processor.model.command import Deployment, DoMany, EndMany, InvokeMany, StepMany

COMMAND_BYTES_MAX = 1024 * 1024
"""More than this goes into the log in several commands."""
_id, _plan, _incarnation, _numbers, _body = map(attrgetter, ("id", "plan", "incarnation", "numbers", "body"))


class Portion(msgspec.Struct):
    """For one command."""

    deployment: Deployment
    size: int
    calls: list[LaneCall]
    did: list[Frames]
    """What each has done before."""
    columns: list[list[bytes]]

    def invoke_many(self) -> InvokeMany:
        """The one column has their Input commands."""
        plans = list(map(_plan, self.calls))
        numbers = {plan: number for number, plan in enumerate(dict.fromkeys(plans))}
        heads, head_of = tuple([plan.head for plan in numbers]), tuple(map(numbers.__getitem__, plans))
        return InvokeMany(heads, head_of, b"".join(map(_id, self.calls)), tuple(self.columns[0]))

    def do_many(self) -> DoMany:
        return DoMany(*self._whose(), self.deployment.id, tuple(self.did))

    def step_many(self) -> StepMany:
        """The columns have Run commands and outcomes."""
        # Over HTTP a call that leaves is pinned by its attempt, together with the version of the protocol.
        deployment = self.deployment.id if self.deployment.http is None else ""
        numbers, (runs, outcomes) = tuple(map(_numbers, self.calls)), self.columns
        return StepMany(*self._whose(), deployment, numbers, tuple(runs), tuple(outcomes), self._did())

    def end_many(self) -> EndMany:
        """The one column has their results."""
        return EndMany(*self._whose(), self.deployment.id, tuple(self.columns[0]), self._did())

    def _whose(self) -> tuple[bytes, tuple[int, ...]]:
        return b"".join(map(_id, self.calls)), tuple(map(_incarnation, self.calls))

    def _did(self) -> tuple[Frames, ...]:
        return tuple(self.did) if any(self.did) else ()


class Unsaid(deque[Portion]):
    """Of one kind of command, in their order."""

    def __init__(self, calls_max: int) -> None:
        super().__init__()
        self._calls_max = calls_max

    def add(self, calls: Sequence[LaneCall], did: Sequence[Frames], *columns: Sequence[bytes]) -> None:
        """All of one deployment."""
        count, size = len(calls), sum(map(len, chain(*columns)))
        if any(did):
            size += sum(map(len, map(_body, chain(*did))))
        if count > self._calls_max or (size > COMMAND_BYTES_MAX and count > 1):
            parts: Any = calls, did, *columns
            for half in (slice(count // 2), slice(count // 2, None)):
                self.add(*[part[half] for part in parts])
            return
        deployment, last = calls[0].plan.resolved.deployment, self[-1] if self else None
        if (
            last is None
            or last.deployment is not deployment
            or last.size + size > COMMAND_BYTES_MAX
            or len(last.calls) + count > self._calls_max
        ):
            self.append(Portion(deployment, size, list(calls), list(did), list(map(list, columns))))
            return
        last.size += size
        last.calls += calls
        last.did += did
        for mine, more in zip(last.columns, columns, strict=True):
            mine += more
