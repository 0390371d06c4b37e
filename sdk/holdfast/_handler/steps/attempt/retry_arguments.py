"""Decides how a retry gets its arguments as the handler passed them: in place, or by a replay that builds them anew.

::

    the failed step holds    other steps    its explicit arguments        its retry
    no mutable data          any            any                           runs in place
    mutable data             none run       any                           follows a replay
    mutable data             run            may have changed              waits for those steps, and for a replay
    mutable data             run            unchanged                     runs in place

A replay must wait for the other steps, which may in turn wait for this one. So the last row does without it. Only a
step beside which others run or can begin has its arguments watched. A step that is all that its handler waits for pays
nothing unless it fails. The thread that a saga's step has left after its timeout counts as another step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from inspect import unwrap
from types import FunctionType
from typing import Any

from holdfast._handler.sameness.fingerprint import (
    Fingerprint,
    Fingerprints,
    fingerprint_arguments,
    may_have_changed,
    name_of,
)
from holdfast._handler.sameness.mutable_data import SCALARS, holds_mutable_data
from holdfast._handler.sameness.walk import bindings_of
from holdfast._handler.steps.model.step import Step

HandlerFunction = Callable[..., Any]


def fingerprints_for(handler: HandlerFunction) -> Fingerprints:
    return Fingerprints(_app_of(handler), lambda value: _outlives_replay(value, handler))


def watch(steps: Iterable[Step], fingerprints: Fingerprints) -> None:
    """Fingerprint the arguments of steps that may run beside others."""
    known: dict[int, Fingerprint] = {}
    for step in steps:
        if type(step.function) is FunctionType and not step.kwargs and SCALARS.issuperset(map(type, step.args)):
            continue
        if not step.policy.at_most_once:
            step.watch(fingerprint_arguments(step.function, step.args, step.kwargs, fingerprints, known))


def needs_replay(step: Step, handler: HandlerFunction) -> bool:
    arguments = (*step.args, *step.kwargs.values())
    return holds_mutable_data(step.function, arguments, _app_of(handler), _variables_around(handler))


def changed_argument(step: Step, handler: HandlerFunction) -> str:
    """Return the name of a watched argument that may have changed and that a replay would renew, or else ""."""
    for argument in step.watched:
        if may_have_changed(argument, _app_of(handler)) and not _outlives_replay(argument.value, handler):
            return name_of(argument, step.function)
    return ""


def _outlives_replay(value: object, handler: HandlerFunction) -> bool:
    """Return whether the value is a variable around the handler, or of the module that defines its class."""
    lasting = _variables_around(handler)
    for module in (_module_of(handler), type(value).__module__):
        lasting += getattr(sys.modules.get(module), "__dict__", {}).values()
    return any(each is value for each in lasting)


def _variables_around(handler: HandlerFunction) -> list[object]:
    bindings = bindings_of(unwrap(handler))
    return [] if bindings is None else [*bindings.variables]


def _module_of(handler: HandlerFunction) -> str:
    return getattr(handler, "__module__", None) or ""


def _app_of(handler: HandlerFunction) -> str:
    return _module_of(handler).partition(".")[0]
