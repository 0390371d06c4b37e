"""The cluster-wide permits that the steps of one attempt hold or wait for."""

from __future__ import annotations

from collections import deque

from holdfast._handler.steps.owner import StepOwner
from holdfast._handler.steps.step import CANCELLED, Step

PERMIT_REQUESTS_MAX = 100
"""Most steps of one attempt that hold or have requested a permit under a cluster-wide limit."""


class PermitRequests:
    """Created when a step of the attempt first needs a permit."""

    __slots__ = ("_owner", "_sent", "_unsent")

    def __init__(self, owner: StepOwner) -> None:
        self._owner = owner
        self._sent: dict[int, Step | None] = {}  # by completion id; None once the permit is granted
        self._unsent: deque[Step] = deque()  # steps in excess of PERMIT_REQUESTS_MAX

    def __contains__(self, step: Step) -> bool:
        """Return whether the step holds a permit, or has asked the node for one."""
        return step.completion_id in self._sent

    @property
    def unanswered(self) -> list[int]:
        """The completion ids of the steps whose requests are sent, but not granted yet."""
        return [number for number, step in self._sent.items() if step is not None]

    @property
    def unsent(self) -> list[int]:
        return [step.completion_id for step in self._unsent]

    def request(self, step: Step) -> None:
        if len(self._sent) < PERMIT_REQUESTS_MAX:
            self._sent[step.completion_id] = step
            self._owner.send_limit_request(step, acquire=True)
        else:
            self._unsent.append(step)

    def adopt(self, step: Step) -> None:
        """Claim the permit of an adopted step that runs. The node has retained it, or counts the step again."""
        self._sent[step.completion_id] = None
        self._owner.send_limit_request(step, acquire=True, adopted=True)

    def grant(self, number: int) -> Step | None:
        """Record the node's answer, and return the step if it was waiting for that."""
        step = self._sent.get(number)
        if step is not None:
            self._sent[number] = None
        return step

    def release(self, step: Step) -> None:
        """Give up the permit of a step that has stopped running, or its request."""
        if step in self:
            self._owner.send_limit_request(step, acquire=False)
            self.forget(step)

    def forget(self, step: Step) -> None:
        """Forget the step's request, and send the next one in its place."""
        if step in self:
            del self._sent[step.completion_id]
            while self._unsent:
                other = self._unsent.popleft()
                if other.phase is not CANCELLED:
                    self.request(other)
                    break

    def drop_unsent(self) -> None:
        self._unsent.clear()

    def close(self) -> None:
        self._sent.clear()
        self._unsent.clear()
