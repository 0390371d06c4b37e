"""Finds the modules that create a service whose handlers are the SDK's, since a worker's version must follow them."""

from __future__ import annotations

import inspect
from types import FrameType


def creating_modules(constructor: FrameType | None) -> list[tuple[str, str]]:
    """Return the file and the package of each of the constructor's callers, innermost first. Either may be empty.

    A factory or a subclass may have got the agent, or a part of it, from its own caller. So the search ends only at
    code that was passed nothing. Going further would give each entry script of a release its own version.
    """
    modules: list[tuple[str, str]] = []
    frame = constructor
    while frame is not None and _has_arguments(frame) and (frame := frame.f_back) is not None:
        modules.append((frame.f_globals.get("__file__") or "", frame.f_globals.get("__package__") or ""))
    return modules


def _has_arguments(frame: FrameType) -> bool:
    names, varargs, keywords, values = inspect.getargvalues(frame)
    return bool(varargs or keywords) or any(values.get(name) is not None for name in names)
