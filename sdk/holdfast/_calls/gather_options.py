"""Checks the options ``debounce``, ``batch`` and ``cancel_running``, and derives the types of one call to a batch."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from functools import reduce
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

from holdfast._values.json import format_type
from holdfast.errors import FinalError, InvalidValue
from holdfast.retry_policy import to_ms
from holdfast_proto.features.gathering import BATCH_BYTES_MAX, BATCH_SIZE_MAX, GatherOptions

GATHER_OPTIONS = ("debounce", "batch", "cancel_running", "max_wait", "batch_bytes", "per")


def gather_options(options: Mapping[str, Any]) -> GatherOptions | None:
    """Return how a handler with these options gathers its calls, or None. Raises TypeError, ValueError."""
    cancel_running, per = options.get("cancel_running", False), options.get("per", "")
    if not isinstance(cancel_running, bool):
        raise TypeError(f"cancel_running must be True or False, got {cancel_running!r}; a key is chosen with per")
    if "per" in options and not (per and isinstance(per, str)):
        raise TypeError(f"per must be a template, as in '{{input.id}}', got {per!r}")
    gather = GatherOptions(
        debounce_ms=_duration_ms(options, "debounce"),
        max_wait_ms=_duration_ms(options, "max_wait"),
        batch=_count(options, "batch", BATCH_SIZE_MAX),
        batch_bytes=_count(options, "batch_bytes", BATCH_BYTES_MAX),
        cancel_running=cancel_running,
        per=per,
    )
    if gather == GatherOptions():
        return None
    gather.check()
    for name in ("expires", "deadline"):
        if name in options:
            gather.check_time_limit(name, to_ms(options[name], name))
    return gather


def _duration_ms(options: Mapping[str, Any], name: str) -> int:
    if name not in options:
        return 0
    if not (milliseconds := to_ms(options[name], name)):
        raise ValueError(f"{name} must be above zero")
    return milliseconds


def _count(options: Mapping[str, Any], name: str, most: int) -> int:
    if name not in options:
        return 0
    count = options[name]
    if not isinstance(count, int) or isinstance(count, bool) or not 0 < count <= most:
        raise ValueError(f"{name} must be a whole number from 1 to {most:,}, got {count!r}")
    return count


def for_one_item(signature: inspect.Signature, hints: Mapping[str, Any]) -> tuple[inspect.Signature, dict[str, Any]]:
    """Turn a batch handler's signature and hints into those that its callers see. Raises InvalidValue."""
    parameters = list(signature.parameters.values())
    if len(parameters) != 1 or parameters[0].kind is inspect.Parameter.KEYWORD_ONLY:
        raise InvalidValue("with batch, it must take the context and one list, as in `(ctx, items: list[Item])`")
    name, returned = parameters[0].name, hints.get("return", Any)
    item = _element(hints.get(name, Any), f"`{name}` must be a list, of which each call brings one item")
    result = NoneType
    if returned is not NoneType:
        result = _without_errors(_element(returned, "it must return None, or a list with a result for each item"))
    annotation = item.__name__ if isinstance(item, type) else item
    one = parameters[0].replace(annotation=annotation, default=inspect.Parameter.empty)
    return inspect.Signature([one]), {name: item, "return": result}


def _element(hint: Any, requirement: str) -> Any:
    if hint is Any:
        return Any
    if (get_origin(hint) or hint) not in (list, Sequence):
        raise InvalidValue(f"with batch, {requirement}; it is declared as {format_type(hint)}")
    return next(iter(get_args(hint)), Any)


def _without_errors(hint: Any) -> Any:
    """Remove the errors from the type of an item's result, as in ``int | TerminalError``."""
    members: tuple[Any, ...] = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    values = [each for each in members if FinalError not in getattr(each, "__mro__", ())]
    if len(values) == len(members):
        return hint
    return reduce(_either, values) if values else NoneType


def _either(one: Any, other: Any) -> Any:
    return one | other
