"""Logs the calls and promise results that may not have had the effect which their senders expect."""

from __future__ import annotations

import logging
from collections.abc import Callable

from holdfast_partition_processor.model.action import InputIgnored, PromiseCompletedLate, PromiseDropped, RerunRefused
from holdfast_proto.identifiers import encode_invocation_id

logger = logging.getLogger(__name__)

WARNINGS_MAX = 100
"""The most warnings of a partition in one minute, since a source can send thousands of such calls in a second."""
_MINUTE_MS = 60_000


class LostMessages:
    """The warnings of one partition's leader."""

    def __init__(self, clock_ms: Callable[[], int]) -> None:
        self._clock_ms = clock_ms
        self._minute_ends_ms = 0
        self._warnings = 0

    def input_ignored(self, action: InputIgnored) -> None:
        row = action.invocation
        self._warn(
            f"a call of {row.target.service}/{row.target.handler} started nothing, because "
            f"{encode_invocation_id(row.id)} has used its key, with other input; give different work different keys"
        )

    def rerun_refused(self, action: RerunRefused) -> None:
        self._warn(action.reason)

    def promise_completed_late(self, action: PromiseCompletedLate) -> None:
        if action.reaches_next_run:
            self._warn(
                f"{_promise(action)} was completed again after the retention of its run, and the key's next run will "
                "get this result; if it may be meant for the last one, give each run its own key"
            )
        else:
            self._warn(f"{_promise(action)} was completed after its run had ended")

    def promise_dropped(self, action: PromiseDropped) -> None:
        self._warn(
            f"{_promise(action)} was completed, but no run of that key started within the workflow's retention: its "
            "result is deleted, and a later run waits for a new one"
        )

    def _warn(self, message: str) -> None:
        if (now_ms := self._clock_ms()) >= self._minute_ends_ms:
            self._minute_ends_ms, self._warnings = now_ms + _MINUTE_MS, 0
        self._warnings += 1
        if self._warnings <= WARNINGS_MAX:
            logger.warning("%s", message)
        elif self._warnings == WARNINGS_MAX + 1:
            logger.warning("further ignored calls and late promises are not logged for up to a minute")


def _promise(action: PromiseCompletedLate | PromiseDropped) -> str:
    return f"promise {action.name!r} of workflow {action.workflow}, key {action.key!r},"
