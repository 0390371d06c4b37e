"""Evaluates Django's lazy strings, such as those of ``gettext_lazy``, in the language that is active for the sender."""

from __future__ import annotations

import sys
from typing import Any


def with_evaluated_text(value: Any) -> Any:
    """Return the value with a ``str`` for each lazy string, also inside dicts, lists and tuples.

    Raises TypeError for a lazy object of another type, and RecursionError.
    """
    lazy = getattr(sys.modules.get("django.utils.functional"), "Promise", None)
    return value if lazy is None else _evaluated(value, lazy)


def _evaluated(value: Any, lazy: type) -> Any:
    kind: Any = value.__class__
    if issubclass(kind, lazy):
        return "" + value  # `str` would turn a lazy list into its text.
    if kind is dict:
        return {_evaluated(key, lazy): _evaluated(member, lazy) for key, member in value.items()}
    if kind is list:
        return [_evaluated(each, lazy) for each in value]
    return tuple(_evaluated(each, lazy) for each in value) if kind is tuple else value
