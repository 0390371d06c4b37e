"""Records a hash of all the data in the arguments of a script's step, in `IssuedAt.arguments`.

A step's mark skips paths and ranges, and samples large values. That suffices to find a step that has moved, but not one
that an edit has changed. The hash is a stored format: a later release that computes another one needs another field.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import Enum
from functools import partial
from hashlib import sha256
from typing import Any

from msgspec.msgpack import Encoder

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.sameness.digest import SHOWN_AS_TEXT, Reducer
from holdfast._handler.sameness.marks import without_references
from holdfast._handler.sameness.walk import assigned_variables, bindings_of, bound_values, shape_of
from holdfast._handler.steps.model.issuer import IssueCommand, NewStep, StepWrapper
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.protocol_pb2 import IssuedAt

logger = SdkLogger()

HASH_BYTES = 8
_CONTAINERS = (dict, list, tuple, set, frozenset, deque)
_IMMUTABLE = (*SHOWN_AS_TEXT, Enum, tuple, frozenset)


class _DataReducer(Reducer):
    def reduce_object(self, value: Any) -> object:
        """Any other mapping or set may be a view of a file or a database, which must not be read."""
        is_data = isinstance(value, _CONTAINERS) or shape_of(type(value)) == "model"
        return super().reduce_object(value if is_data else object())


def _reduced(value: object) -> object:
    return _DataReducer(()).reduce(value)


_ENCODER = Encoder(enc_hook=_reduced, order="deterministic")


def hashing_arguments(invocation: Invocation) -> StepWrapper:
    return partial(_issue_with_hash, invocation)


def _issue_with_hash(invocation: Invocation, issue: IssueCommand, step: NewStep) -> bytes | None:
    if step.options.get("identity") is None:
        content = encode_arguments(step.function, step.args, dict(step.kwargs))
        if invocation.references is not None:  # They count as constants, as in a mark.
            content = without_references(content, invocation.references)
        if content:
            step.fields += IssuedAt(arguments=sha256(content).digest()[:HASH_BYTES]).SerializeToString()
    return issue(step)


def encode_arguments(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
    """Return what is equal in every process for equal data. It is empty if the arguments can't be read."""
    values = args, kwargs, bound_values(function), _immutable_bindings(function)
    try:
        try:
            return _ENCODER.encode(values)  # It takes no loop in Python.
        except (TypeError, ValueError, OverflowError, RecursionError):  # For example, a dict's keys are numbers.
            return ascii(_reduced(values)).encode()
    except Exception as error:  # noqa: BLE001 - a model's own code may raise anything, and the step must still run
        logger.debug("only the mark of a step is compared, because its arguments can't be read: %r", error)
        return b""


def _immutable_bindings(function: Any) -> list[Any]:
    """Return a function's defaults and variables that can't collect results, beyond its `bound_values`."""
    if (bindings := bindings_of(function)) is None or bindings.kind == "method":
        return []
    if bindings.kind == "partial":
        return _immutable_bindings(bindings.target)
    variables = () if assigned_variables(bindings.target) else bindings.variables
    return [each for each in (*bindings.positional, *variables) if isinstance(each, _IMMUTABLE)]
