"""Carries a tool's exception from its step to the fallbacks of its ``ToolNode``, which show it to the model.

The copy has the original's text, ``repr`` and recordable attributes, and is an instance of its class if an imported
module defines that. No constructor runs. It is also a TerminalError, because each replay raises it again.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import Any

from holdfast import InvalidValue, TerminalError
from holdfast._values.classes.names import find_global
from holdfast.agents._recording.errors import as_terminal
from holdfast.agents._recording.values import CLASSES_MAX, encode

Catches = tuple[type[BaseException], ...]
"""The classes of the exceptions that fallbacks handle."""

_TEXTS = "_holdfast_texts"


def describe(error: Exception, catches: Catches) -> dict[str, Any]:
    """In the step: return a recordable description of an instance of one of ``catches``."""
    attributes: dict[str, Any] = {}
    for name, value in {"args": error.args, **vars(error)}.items():
        with suppress(InvalidValue):  # A response or a connection stays in the process.
            encode(value, exact=True, basic=True)
            attributes[name] = value
    classes = [_name_of(kind) for kind in type(error).__mro__ if issubclass(kind, catches)]
    return {"classes": classes, "name": type(error).__name__, "texts": [str(error), repr(error)], "state": attributes}


def rebuild(description: dict[str, Any], catches: Catches) -> TerminalError:
    """In the handler: return the copy, with the most specific of the recorded classes that allows one."""
    declared = {_name_of(kind): kind for kind in catches}
    error = Exception(description["texts"][0])
    for name in description["classes"]:
        base: Any = declared.get(name) or find_global(name)
        if _is_exception_class(base):
            with suppress(TypeError):  # The class of an extension module may refuse subclasses.
                builtin: Any = next(each for each in base.__mro__ if each.__module__ == "builtins")
                error = builtin.__new__(_copy_class(base, description["name"]))
                break
    state = dict(description["state"])
    error.args = state.pop("args", description["texts"][:1])
    vars(error).update(state | {_TEXTS: description["texts"]})
    terminal = as_terminal(error)
    vars(terminal).update({name: each for name, each in state.items() if name != "code" or type(each) is int})
    return terminal


def _is_exception_class(found: object) -> bool:
    return isinstance(found, type) and issubclass(found, Exception) and not hasattr(found, "__del__")


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


@lru_cache(maxsize=CLASSES_MAX)
def _copy_class(base: Any, name: str) -> Any:
    def text(error: Exception) -> Any:
        return vars(error)[_TEXTS][0]

    def representation(error: Exception) -> Any:
        return vars(error)[_TEXTS][1]

    return type(name, (base,), {"__str__": text, "__repr__": representation})
