"""Tells later turns which tools a stopped or failed turn has called, so that the model does not repeat their effects.

Adapters note the calls in memory, and each replay notes them again, so the journal gains no entry. The conversation
then stores them as ordinary messages. The framework's own partial history would not do: it has calls without results,
which providers refuse, and it may be what has exceeded the model's context.

A result is noted only as the model would get it, because hooks and guardrails may redact or block it.
"""

from __future__ import annotations

import json
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, cast

from holdfast.agents._turns.revisions import RevisingResult

CALLS_MAX = 100
"""Most calls that later turns see. A turn that has looped until its context was full must not make them fail too."""
CHARACTERS_MAX = 20_000
"""For the same reason, the most text that they see of the message, of all arguments, and of all results."""
CALL_ID_CHARACTERS = 9
"""The only length that Mistral accepts."""

MAY_HAVE_RUN = "This call was interrupted or has failed. It may have had its effect, so check before you repeat it."
NO_RESULT = "This call has finished, but its result is not available."
CALLS_UNKNOWN = "Its tool calls are unknown. Any of them may have had its effect, so check before you repeat the work."


@dataclass
class NotedCall:
    """A tool call of the running turn."""

    tool: str
    id: str
    arguments: Any
    result: Any = MAY_HAVE_RUN
    awaits_approval: bool = False
    """Whether the call has only asked for an approval so far. Later turns then don't see it."""

    def finish(self, result: Any = NO_RESULT) -> None:
        self.result = result


@dataclass(frozen=True)
class ShownCall:
    """A tool call as later turns see it."""

    tool: str
    id: str
    arguments: dict[str, Any]
    result: str


@dataclass(frozen=True)
class UnansweredTurn:
    """What an adapter's ``unanswered_items`` converts to the messages of its framework."""

    id: str
    message: str
    calls: Sequence[ShownCall]
    closing: str
    """The text in place of the agent's answer."""


_CALLS: ContextVar[list[NotedCall]] = ContextVar("holdfast_noted_calls")
_PROGRESS: ContextVar[list[RevisingResult]] = ContextVar("holdfast_noted_progress")


@contextmanager
def noting_calls(calls: list[NotedCall]) -> Generator[None]:
    """Append the tool calls of all agents that run in the block to ``calls``."""
    token = _CALLS.set(calls)
    try:
        yield
    finally:
        _CALLS.reset(token)


@contextmanager
def noting_progress(progress: list[RevisingResult]) -> Generator[None]:
    """Append what the block passes to `note_progress` to ``progress``."""
    token = _PROGRESS.set(progress)
    try:
        yield
    finally:
        _PROGRESS.reset(token)


def note_progress(progress: RevisingResult) -> None:
    """Note the state that a stopped or failed turn leaves, and what it has made of the earlier turns' items."""
    _PROGRESS.get([]).append(progress)


def has_started_tools() -> bool:
    return any(not call.awaits_approval for call in _CALLS.get(()))


def note_call(tool: str, call_id: str, arguments: Any) -> NotedCall:
    """Note that a tool call starts. Outside of a conversation, this has no effect."""
    call = NotedCall(tool, call_id, arguments)
    _CALLS.get([]).append(call)
    return call


def lacks_results() -> bool:
    """Return whether a finished call is waiting for `note_result`."""
    return any(call.result is NO_RESULT for call in _CALLS.get(()))


def note_result(call_id: str, result: Any) -> None:
    """Add the result of a call that has finished without one. Pass the latest first, as some models reuse ids."""
    for call in reversed(_CALLS.get(())):
        if call.id == call_id and call.result is NO_RESULT:
            call.finish(result)
            return


def describe_turn(turn_id: str, message: str, status: str, calls: Sequence[NotedCall] | None) -> UnansweredTurn | None:
    """Return what later turns must know of a turn, or None if it has run no tool. ``calls`` is None if unknown."""
    closing = f"This turn {'was stopped' if status == 'stopped' else 'failed'} before it was answered."
    started = [call for call in calls or () if not call.awaits_approval]
    if calls is None:
        closing += f" {CALLS_UNKNOWN}"
    elif not started:
        return None
    elif len(started) > CALLS_MAX:
        closing += f" It made {len(started) - CALLS_MAX} earlier tool calls, which are not shown."
    latest = started[-CALLS_MAX:]
    shown = [_shown(call, f"{turn_id} {number}", CHARACTERS_MAX // len(latest)) for number, call in enumerate(latest)]
    return UnansweredTurn(id=turn_id, message=_cut(message, CHARACTERS_MAX), calls=shown, closing=f"[{closing}]")


def _shown(call: NotedCall, unique: str, characters_max: int) -> ShownCall:
    """The call gets a new id, because providers refuse one that occurs twice, as when a hook has repeated a call."""
    given: object = call.arguments
    arguments = cast("dict[str, Any]", given) if isinstance(given, dict) else {"input": given}
    if len(_text(arguments)) > characters_max:
        share = characters_max // len(arguments)
        arguments = {name: _cut(each, share) if len(_text(each)) > share else each for name, each in arguments.items()}
    return ShownCall(
        tool=call.tool,
        id=sha256(unique.encode()).hexdigest()[:CALL_ID_CHARACTERS],
        arguments=json.loads(_text(arguments)),
        result=_cut(call.result, characters_max),
    )


def _cut(value: Any, characters_max: int) -> str:
    text = _text(value)
    return text if len(text) <= characters_max else f"{text[:characters_max]} [truncated]"


def _text(value: Any) -> str:
    """Return a value as text that UTF-8 can encode."""
    try:
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str, skipkeys=True)
    except Exception:  # noqa: BLE001 - a result's ``__str__`` may raise anything, and the call must still be kept
        text = NO_RESULT
    return text.encode(errors="replace").decode()
