"""Stores the checkpoints of the graphs that a step calls: as the step's progress, and in its result after an interrupt.

They have two forms. One is a `ChangeLog`. The other, the *whole* form, is one JSON value that each change replaces.
The whole form is used where a step can't record increments, and journals of earlier releases contain it. Once a step
has increments, they take precedence.

A stopping process does not hand the step over at a checkpoint. The next execution would repeat the code that precedes
the graph in the step's function, and the inner nodes that were running beside the checkpoint.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable
from typing import Any

from holdfast import last_progress, record_progress
from holdfast.adapters import increment_limits, last_increments, record_increments, without_handover
from holdfast.agents._recording.values import decode, encode
from holdfast.agents.langgraph._change_log import ChangeLog

_WHOLE_STARTS = (b'[{"step:', b"[{},{")
"""How the whole form begins. Any other progress has been recorded by the node's own function."""


class NestedProgress:
    """The checkpoints and writes in one execution of a step, as JSON texts. Its user changes them in place."""

    def __init__(self, at_interrupt: bytes, limits: tuple[int, int] | None) -> None:
        """Create it in the step. ``at_interrupt`` is the result of `after_outcome` for the previous step, if any."""
        self.checkpoints: dict[str, dict[str, str]] = {}
        """By namespace and id, oldest first."""
        self.writes: dict[str, dict[str, dict[str, str]]] = {}
        """By namespace, checkpoint id and task id."""
        self._at_interrupt = at_interrupt
        self._limits = limits
        increments = last_increments()
        if not increments:
            with without_handover():
                recorded = last_progress(bytes, b"")
            content = recorded if recorded.startswith(_WHOLE_STARTS) else at_interrupt
            if content.startswith(b"["):
                self.checkpoints, self.writes = decode(content)
            elif content:
                increments = (content,)
        self._log = ChangeLog(increments)
        for key, text in self._log.texts.items():
            namespace, checkpoint, *task = json.loads(key)
            if task:
                self.writes.setdefault(namespace, {}).setdefault(checkpoint, {})[task[0]] = text
            else:
                self.checkpoints.setdefault(namespace, {})[checkpoint] = text

    def record(self) -> Awaitable[None]:
        """On the event loop: record the step's progress. Raises TerminalError if it is too large."""
        self._limits = increment_limits() or self._limits
        if self._limits is None:
            with without_handover():
                return record_progress(self.whole())
        self._log.update(self._texts(), *self._limits)
        return record_increments(self._log.increments)

    def outcome(self) -> dict[str, bytes]:
        """Return the members of an outcome from which the next step continues."""
        if self._limits is None or not (texts := self._texts()):
            return {"nested": self.whole()}
        self._log.update(texts, *self._limits)
        content = b"".join(self._log.increments)
        if content.startswith(self._at_interrupt):
            return {"increment": content.removeprefix(self._at_interrupt)}
        return {"nested": content}

    def whole(self) -> bytes:
        return encode([self.checkpoints, self.writes])

    def _texts(self) -> dict[str, str]:
        texts: dict[str, str] = {}
        for namespace, checkpoints in self.checkpoints.items():
            texts |= {json.dumps([namespace, checkpoint]): text for checkpoint, text in checkpoints.items()}
        for namespace, writes in self.writes.items():
            for checkpoint, tasks in writes.items():
                texts |= {json.dumps([namespace, checkpoint, task]): text for task, text in tasks.items()}
        return texts


def after_outcome(before: bytes, outcome: dict[str, Any]) -> bytes:
    """In the handler: return the checkpoints that a step has left, which began with ``before``."""
    content: bytes = outcome.get("nested", before) + outcome.get("increment", b"")
    return content
