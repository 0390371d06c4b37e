"""Lets a conversation pass further arguments to each run of an agent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from holdfast import Context
from holdfast.agents._files import Message
from holdfast.agents._turn import Approver, TurnResult
from holdfast.agents._turns.unanswered import UnansweredTurn


@dataclass(frozen=True)
class TurnsWithArguments:
    """The `TurnRunner` that an adapter's ``turns`` returns."""

    run: Callable[..., Awaitable[TurnResult]]
    """The adapter's ``run_turn``, which takes the arguments as keywords."""
    arguments: Callable[[Any], Mapping[str, Any]]
    unanswered_items: Callable[[UnansweredTurn], list[Any]]
    keeps_state: bool = False
    takes_files = True

    async def run_turn(
        self, ctx: Context, history: Sequence[Any], message: Message, approve: Approver, **state: bytes
    ) -> TurnResult:
        return await self.run(ctx, history, message, approve, **state, **self.arguments(ctx))
