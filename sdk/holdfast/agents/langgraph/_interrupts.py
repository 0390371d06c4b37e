"""Turns a graph's interrupts into requests for approval, and the decisions into the values that resume them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any, cast

from langgraph.config import get_config
from langgraph.types import Interrupt
from pydantic_core import to_jsonable_python

from holdfast import TerminalError
from holdfast.agents._steps import AgentSteps
from holdfast.agents._turn import ApprovalRequest, Decision
from holdfast.agents.langgraph._internals import SCRATCHPAD, interrupt_id

REFUSED_CODE = 403
_DECISION_TYPES = ("approve", "edit", "reject", "respond")


class Answers:
    """The answers to the interrupts of one node, tool call or task, which is executed again after each of them."""

    def __init__(self, steps: AgentSteps, name: str, call: str = "") -> None:
        """``call`` identifies the tool call that asks, if it is one."""
        self._steps = steps
        self._call = call
        self._name = name
        self._questions: dict[str, Any] = {}  # by the id of the interrupt
        self._values: dict[str, Any] = {}
        self._given: dict[str, tuple[list[Any], int]] = {}  # the accepted answers of the asking task, and their number

    def next_answer(self, _consume: bool = False) -> Any:
        """Return the answer to the ``interrupt`` that calls this function, or None if there is none yet."""
        configurable = get_config().get("configurable", {})
        accepted: list[Any] = configurable[SCRATCHPAD].resume
        interrupt = interrupt_id(configurable["checkpoint_ns"], len(accepted))
        if interrupt in self._values:
            self._given[interrupt] = accepted, len(accepted)
        return self._values.get(interrupt)

    def invalid_answer(self) -> str:
        """Return the id of the interrupt that has not accepted its answer, among any that run in parallel."""
        return next(key for key, (accepted, count) in reversed(self._given.items()) if len(accepted) == count)

    async def ask(self, interrupts: Iterable[Interrupt]) -> None:
        """Wait for the answers to interrupts, which are all pending at the same time."""
        questions = {each.id: to_jsonable_python(each.value, serialize_unknown=True) for each in interrupts}
        self._questions |= questions
        self._values |= zip(questions, await asyncio.gather(*map(self._answer, questions.values())), strict=True)

    async def ask_again(self, interrupt: str, problem: str) -> None:
        """Replace an answer that does not fit the interrupt's ``response_schema``."""
        self._given.clear()
        if self._values[interrupt] is False:
            raise TerminalError(f"the request of {self._name} was refused", code=REFUSED_CODE)
        self._steps.ctx.log.warning("%s repeats its request, because the answer is invalid: %s", self._name, problem)
        self._values[interrupt] = await self._answer(self._questions[interrupt])

    async def _answer(self, question: Any) -> Any:
        match question:  # The first two cases are the requests of LangChain's HumanInTheLoopMiddleware.
            case {"action_requests": [*_], "review_configs": [*_]}:
                reviews = zip(question["action_requests"], question["review_configs"], strict=True)
                decisions = [self._review(action, review["allowed_decisions"]) for action, review in reviews]
                return {"decisions": await asyncio.gather(*decisions)}
            case {"type": "tool_approval", "name": str(), "args": _}:
                return await self._review(question, None)
            case _:
                decision = await self._steps.approve(ApprovalRequest(self._name, question), self._call)
                return decision.value if decision.approved and decision.value is not None else decision.approved

    async def _review(self, action: Any, allowed: list[str] | None) -> dict[str, Any]:
        """Return the middleware's decision on a tool call. It is one of the ``allowed`` types, if they are known."""
        while True:
            decision = await self._steps.approve(ApprovalRequest(action["name"], action["args"]), self._call)
            answer = _middleware_decision(decision)
            if answer is not None and answer["type"] in (allowed or _DECISION_TYPES):
                return answer
            if not decision.approved:
                raise TerminalError(f"the call of {action['name']} was refused", code=REFUSED_CODE)
            self._steps.ctx.log.warning(
                "the request for %s is repeated, because the answer is not a complete decision of a type in %s",
                action["name"], list(allowed or _DECISION_TYPES),
            )  # fmt: skip


def _middleware_decision(decision: Decision) -> dict[str, Any] | None:
    """Translate a decision for the middleware. Return None if its value is not one of the middleware's decisions."""
    if not decision.approved:
        return {"type": "reject", "message": decision.reason}
    match decision.value:
        case None:
            return {"type": "approve"}
        case (
            {"type": "approve" | "reject"}
            | {"type": "respond", "message": str()}
            | {"type": "edit", "edited_action": {"name": str(), "args": {}}}
        ):
            return cast("dict[str, Any]", decision.value)
        case _:
            return None
