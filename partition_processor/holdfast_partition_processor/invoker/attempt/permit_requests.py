"""Matches the grants of steps' permits with the requests that an app has made on one stream.

A request outlives a lost leader or worker, and may be granted while the next attempt replays. That attempt asks again,
and `apply` may then release the earlier permit, as it does for a step with a weight. A step that began on the earlier
grant would run uncounted. So a grant counts only if it follows this stream's own request in the log. Dropping the
others loses nothing, because `apply` answers each request.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_partition_processor.model.command import StoredFrame
from holdfast_proto.journal.framing import HEADER_BYTES


class PermitRequests:
    """The unanswered requests, for a permit or for a new time of one. Positions count as `Attempt.submitted_bytes`."""

    def __init__(self) -> None:
        self._unsubmitted: dict[int, StoredFrame] = {}  # By step.
        self._ends: dict[int, int] = {}  # By step, the position at which its submitted request ends.

    def add(self, step: int, frame: StoredFrame) -> None:
        self.withdraw(step)
        self._unsubmitted[step] = frame

    def withdraw(self, step: int) -> None:
        self._unsubmitted.pop(step, None)
        self._ends.pop(step, None)

    def submit(self, frames: Iterable[StoredFrame], position: int) -> None:
        """Note the requests in a command that begins at ``position``. The leader may split it between any frames."""
        if steps := {id(frame): step for step, frame in self._unsubmitted.items()}:
            for frame in frames:
                position += HEADER_BYTES + len(frame.body)
                if (step := steps.pop(id(frame), None)) is not None:
                    del self._unsubmitted[step]
                    self._ends[step] = position

    def restart(self) -> None:
        """Count positions from zero again. All that was submitted is stored."""
        self._ends = dict.fromkeys(self._ends, 0)

    def answer(self, step: int, stored_bytes: int) -> bool:
        """Return whether a grant that is applied now answers the step's request, and if so forget that."""
        if step not in self._ends or self._ends[step] > stored_bytes:
            return False
        del self._ends[step]
        return True
