"""Validates a model's answer, or the arguments of a tool call, in a step, and records the validated value.

Validation may run the application's code, such as a ``default_factory`` that draws an id, so a replay or a retry of the
tool must not repeat it. A schema without such code gives the same value each time, and needs no step. The model's step
records which schemas have code, so that adding or removing a validator does not change the steps of an open run.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple, TypeAlias

from holdfast import InvalidValue
from holdfast.agents._recording.values import CLASSES_MAX, declaring, decode, encode
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents._shared_data.shared import Shared
from holdfast.agents._steps import AgentSteps, record

VALIDATION = "validation"
"""The name of these steps, and the key of their options in ``tools``."""

Outcome: TypeAlias = dict[str, Any]
"""The validated ``result``, or an error in the adapter's own terms. If it is empty, the caller must validate."""

_CODE_KEYS = ("post_init", "custom_init", "now_op")
_CONSTANT_FACTORIES = (None, list, dict, set, frozenset, tuple)


class Schema(NamedTuple):
    runs_code: bool
    classes: tuple[type, ...]


@lru_cache(maxsize=CLASSES_MAX)
def schema_of(validator: Any) -> Schema:
    """Describe a validator of Pydantic. Any other object is assumed to run code."""
    if type(validator).__module__.startswith("pydantic_ai."):  # Its wrapper only sets a context variable.
        validator = getattr(validator, "validator", validator)
    validator = getattr(validator, "_schema_validator", validator)  # A plugin, such as Logfire's, wraps it.
    if type(validator).__name__ != "SchemaValidator":
        return Schema(runs_code=True, classes=())
    runs_code, classes, seen = False, list[type](), set[int]()
    waiting: list[Any] = [validator.__reduce__()[1][0]]  # Its core schema.
    while waiting:
        node = waiting.pop()
        if isinstance(node, type):
            classes.append(node)
        elif node.__class__ in (list, tuple):
            waiting += node
        elif node.__class__ is dict and id(node) not in seen:
            seen.add(id(node))
            members: Any = node
            if isinstance(members.get("type"), str):  # Otherwise its keys are the names of fields.
                members = {key: each for key, each in members.items() if key not in ("metadata", "serialization")}
                has_factory = members.get("default_factory") not in _CONSTANT_FACTORIES
                runs_code |= has_factory or any(map(members.get, _CODE_KEYS)) or _is_code(members.get("function"))
            waiting += members.values()
    return Schema(runs_code, tuple(classes))


def _is_code(function: Any) -> bool:
    """The frameworks wrap the schemas of tools in functions of their own, which only rearrange the arguments."""
    module = getattr(getattr(function, "func", function), "__module__", None) or ""
    return callable(function) and not module.startswith(("pydantic_ai.", "agents."))


def recordable(outcome: Outcome, validate_again: Callable[[], Outcome]) -> Outcome:
    """Return the outcome, or an empty one if it can't be recorded but can be computed again. Raises InvalidValue."""
    try:
        encode(outcome, exact=True)
    except InvalidValue as error:
        if validate_again() == outcome:  # A replay can rebuild it from the model's text instead.
            return {}
        raise InvalidValue(
            f"{error}; if validating it again gives the same value, pass "
            f'tools={{"{VALIDATION}": {{"durable": False}}}} to durable'
        ) from None
    return outcome


async def validate_once(
    steps: AgentSteps, identity: str, validate: Callable[[Any], Outcome], classes: tuple[type, ...], context: Shared
) -> Callable[[], Outcome]:
    """Call ``validate`` with the validators' context in a step. Return a function that gives a copy of its outcome."""

    def write(outcome: Outcome, draft: Any) -> bytes:
        with declaring(classes):
            if recordable(outcome, lambda: validate(draft.value)) is not outcome:
                return encode([{}, []])
            return encode([outcome, draft.commit()])

    async def execute() -> bytes | Exception:
        async with loan.draft() as draft:
            watch_code(*classes)
            return record(write, validate(draft.value), draft)

    def read() -> Any:
        with declaring(classes):
            return decode(content or b"[{},[]]")

    with context.lend("validation_context", VALIDATION) as loan:
        content = await steps.callback(VALIDATION, identity, execute, VALIDATION)
        loan.apply(read()[1])
    return lambda: read()[0]
