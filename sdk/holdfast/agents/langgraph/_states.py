"""Builds a state of a Pydantic model or dataclass in a step, so that replays and retries see the same one.

LangGraph calls the class for each node and router. Its validators and default factories may read the clock or generate
an id. The step records how the state differs from the values of the channels, as a *difference* for each part:

* ``"same"``, the channels' own object, or ``"copy"``, a shallow copy of that list or dict;
* a list or dict with the difference of each member;
* a tuple with a new value, or ``"local"`` for one that can't be recorded, such as a client, and is built again.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import cache
from typing import Any

from pydantic import BaseModel

from holdfast import InvalidValue, TerminalError
from holdfast._values.classes.objects import attributes_of, with_attributes
from holdfast.adapters import began_on_earlier_sdk
from holdfast.agents._recording.errors import FRAMEWORK_ERROR_CODE
from holdfast.agents._recording.values import AGENT_RULES, decode, encode
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents._steps import record
from holdfast.agents.langgraph._run import OPAQUE, GraphRun

STEP_NAME = "validate state"
_ABSENT = object()


class Unvalidated(dict[str, Any]):
    """The values of the channels, on their way to a node that takes an instance of ``schema``."""

    schema: Any
    state: Any = None
    """The instance, once it has been built. LangGraph's retries and error handlers get the same one."""


def deferred(schema: Any) -> Callable[[dict[str, Any]], Any]:
    """Return a replacement for LangGraph's mapper, whose result must be passed to `validated`."""

    def mapper(values: dict[str, Any]) -> Any:
        if began_on_earlier_sdk(AGENT_RULES):
            return schema(**values)
        unvalidated = Unvalidated(values)
        unvalidated.schema = schema
        return unvalidated

    return mapper


async def validated(run: GraphRun, name: str, value: Any) -> Any:
    """In the handler: return the input of the node or router ``name``. Raises what the state's class raises."""
    if not isinstance(value, Unvalidated):
        return value
    if value.state is None:
        with run.failures.watching():
            value.state = await _build(run, name, value.schema, dict(value))
    return value.state


async def _build(run: GraphRun, name: str, schema: Any, values: dict[str, Any]) -> Any:
    loan = Shared.of(values, OPAQUE).lend("state", STEP_NAME)

    async def execute() -> bytes | Exception:
        async with loan.draft() as draft:
            try:
                state = schema(**draft.value)
            except Exception as error:  # noqa: BLE001 - the handler raises it
                return encode([None, str(error)])
            return record(lambda: encode([_difference(_known(schema, draft.value), _parts(state)), draft.commit()]))

    with loan:
        difference, detail = decode(await run.steps.other(STEP_NAME, execute, identity=name))
        if difference is None:
            schema(**values)  # This raises the error with its class, unless the validator has changed its mind.
            raise TerminalError(detail, code=FRAMEWORK_ERROR_CODE)
        loan.apply(detail)
    parts = _applied(difference, _known(schema, values), cache(lambda: _parts(schema(**values))))
    state = object.__new__(schema)
    if isinstance(state, BaseModel):
        BaseModel.__setstate__(state, parts)
        return state
    return with_attributes(state, parts["__dict__"])


def _known(schema: Any, values: dict[str, Any]) -> dict[str, Any]:
    """Return the parts that need no record. They include the texts that are defaults, because one may be a key."""
    fields = schema.model_fields if issubclass(schema, BaseModel) else schema.__dataclass_fields__
    return {"__dict__": {name: each.default for name, each in fields.items() if type(each.default) is str} | values}


def _parts(state: Any) -> dict[str, Any]:
    return BaseModel.__getstate__(state) if isinstance(state, BaseModel) else {"__dict__": attributes_of(state)}


def _difference(before: Any, after: Any) -> Any:
    kind = type(after)
    if after is before or (kind in (str, int, float) and kind is type(before) and after == before):
        return "same"
    if kind is dict and all(type(key) is str for key in after):
        known = before if type(before) is dict else {}
        members = {key: _difference(known.get(key, _ABSENT), each) for key, each in after.items()}
        is_copy = known is before and list(known) == list(after) and all(each == "same" for each in members.values())
        return "copy" if is_copy else members
    if kind is list and type(before) is list and len(after) == len(before):
        items = list(map(_difference, before, after))
        return "copy" if items.count("same") == len(items) else items
    try:
        encode(after, exact=True, basic=True)
    except InvalidValue:
        return "local"
    return (after,)


def _applied(difference: Any, before: Any, build_again: Callable[[], Any]) -> Any:
    if isinstance(difference, str):
        return before if difference == "same" else copy.copy(before) if difference == "copy" else build_again()
    if isinstance(difference, tuple):
        return difference[0]

    def member(key: Any, known: Any) -> Any:
        return _applied(difference[key], known, lambda: build_again()[key])

    if isinstance(difference, list):
        return [member(index, each) for index, each in enumerate(before)]
    return {key: member(key, before.get(key) if type(before) is dict else None) for key in difference}
