"""Runs output functions and output validators as steps. Pydantic AI has no durable operation for them.

A step's outcome is a dict. Journals contain it, so its keys must not change: ``result``, or ``same`` if that is the
function's input, or ``retry``, ``failed`` or ``invalid`` for an error that the model gets; and ``deps`` and ``usage``.
"""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from pydantic_ai import RunContext, RunUsage
from pydantic_ai.durable_exec import JSON_CODEC
from pydantic_ai.output import ToolOutput

from holdfast import InvalidValue
from holdfast.adapters import watch_data
from holdfast.agents._recording.values import declaring, decode, encode
from holdfast.agents._shared_data.late_changes import with_late_changes
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._steps import record
from holdfast.agents._turns.unanswered import note_call
from holdfast.agents.pydantic_ai._failures import TOOL_ERRORS, prepared_failure
from holdfast.agents.pydantic_ai._operations import StepBackend
from holdfast.agents.pydantic_ai._validation import REJECTIONS, outcome_of_rejection, raise_rejection


class StepOutput:
    """Stands in for an output function or an output validator."""

    def __init__(self, original: Any, backend: StepBackend) -> None:
        self._original = original
        self._backend = backend
        self.name: str = getattr(original.function, "__name__", "output")

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)

    async def call(self, arguments: dict[str, Any], ctx: RunContext[Any]) -> Any:
        is_named_by_tool = ctx.tool_name in self._backend.steps.options.get("tools", {})
        option = ctx.tool_name if ctx.tool_name and is_named_by_tool else self.name
        given = next(iter(arguments.values()), None)
        noted = note_call(ctx.tool_name, ctx.tool_call_id or "", arguments) if ctx.tool_name else None
        result = await _run(
            self._backend,
            self.name,
            option=option,
            ctx=ctx,
            output=given,
            call=partial(self._watched, self._original.call, arguments),
        )
        if noted is not None:
            noted.finish()
        return result

    async def validate(self, output: Any, ctx: RunContext[Any]) -> Any:
        return await _run(
            self._backend,
            self.name,
            option=self.name,
            ctx=ctx,
            output=output,
            call=partial(self._watched, self._original.validate, output),
        )

    async def _watched(self, call: Callable[..., Awaitable[Any]], given: Any, ctx: RunContext[Any]) -> Any:
        watch_code(self._original.function)
        watch_data("output", given)
        return await call(given, ctx)


def output_tool_names(output_type: Any) -> Iterator[str]:
    """Yield the names that the user has given to output tools."""
    if isinstance(output_type, list | tuple):
        for each in cast("Sequence[Any]", output_type):
            yield from output_tool_names(each)
    elif isinstance(output_type, ToolOutput) and output_type.name:
        yield output_type.name


async def _run(
    backend: StepBackend,
    name: str,
    option: str,
    ctx: RunContext[Any],
    output: Any,
    call: Callable[[RunContext[Any]], Awaitable[Any]],
) -> Any:
    """``option`` is the key of the step's options in ``tools``."""

    def write(outcome: dict[str, Any], draft: Any) -> bytes:
        try:
            with declaring(backend.output_classes):
                return _encoded(outcome | {"deps": draft.commit()}, output)
        except InvalidValue as error:
            advice = f'if {name} has no effects, pass tools={{"{option}": {{"durable": False}}}} to durable'
            raise InvalidValue(f"{error}; {advice}") from None

    def read(content: bytes) -> Any:
        with declaring(backend.output_classes):
            return decode(content)

    with backend.deps(ctx).lend("deps", name) as loan:

        async def execute() -> bytes | Exception:
            before = copy.copy(ctx.usage)
            async with loan.draft() as draft:
                own = replace(ctx, deps=draft.value, usage=copy.copy(before))
                outcome = await draft.watch(_outcome_of(call(own)))
                if own.usage != before:
                    outcome["usage"] = JSON_CODEC.dump(RunUsage, own.usage - before)
                return record(write, outcome, draft)

        step = backend.steps.callback(name, ctx.tool_call_id or "", execute, option, raises=TOOL_ERRORS)
        content = await with_late_changes(loan, lambda late: read(late)["deps"] if late else [], step)
        if content is None:
            return await call(ctx)
        recorded: dict[str, Any] = read(content)
        loan.apply(recorded["deps"])
    if "usage" in recorded:
        ctx.usage.incr(JSON_CODEC.load(RunUsage, recorded["usage"]))
    raise_rejection(recorded)
    return recorded.get("result", output)


async def _outcome_of(work: Awaitable[Any]) -> dict[str, Any]:
    try:
        return {"result": await work}
    except REJECTIONS as error:
        return outcome_of_rejection(error)
    except Exception as error:
        if (failure := prepared_failure(error, is_model=False)) is error:
            raise
        raise failure from error


def _encoded(outcome: dict[str, Any], output: Any) -> bytes:
    """Raises InvalidValue. An input that is returned need not be recordable, because a replay parses it again."""
    try:
        return encode(outcome, exact=outcome.get("result") is output)
    except InvalidValue:
        if outcome.pop("result", outcome) is not output:
            raise
        return encode(outcome | {"same": True})
