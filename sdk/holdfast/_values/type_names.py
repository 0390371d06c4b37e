"""The names under which a worker declares a record class, and by which nodes tell it of that class's newer fields.

A class has its *title*, which survives a move to another module. It also has a *full name*, such as ``State@cart``,
which tells it from its namesakes. Nodes only compare names, so they need not know the difference.
"""

from __future__ import annotations

import sys
from typing import Any

_BEFORE_MODULE = "@"


def without_arguments(name: str) -> str:
    """Turn the name of a generic, such as ``Page[int]``, into that of its class."""
    return name.partition("[")[0]


def title_of(kind: Any) -> str:
    """Return the title of the class's JSON schema, without a generic's arguments."""
    config: Any = getattr(kind, "model_config", None)
    return without_arguments((config.get("title") if config.__class__ is dict else None) or kind.__name__)


def full_name_of(kind: Any) -> str:
    module = "__main__" if kind.__module__ == "__mp_main__" else kind.__module__  # as multiprocessing renames it
    return f"{without_arguments(kind.__qualname__)}{_BEFORE_MODULE}{module}"


def is_full_name(name: str) -> bool:
    return _BEFORE_MODULE in name


def class_named(full_name: str) -> Any:
    """Return the class, or None if it is local to a function. Nothing is imported."""
    path, _, module = full_name.partition(_BEFORE_MODULE)
    found: Any = sys.modules.get(module)
    for name in path.split("."):
        found = getattr(found, "__dict__", {}).get(name)
    return found


def keys_of(kind: Any) -> frozenset[str] | None:
    """Return the keys of a TypedDict, also of one from ``typing_extensions``, and None for anything else."""
    return kind.__required_keys__ | kind.__optional_keys__ if hasattr(kind, "__required_keys__") else None
