"""Tells whether the open ``with`` blocks of a waiting coroutine are sure to let an error pass.

Bytecode does not show which context manager a block has, but the stack of a suspended frame holds its exit.
"""

from __future__ import annotations

import gc
from types import FrameType, FunctionType, MethodType
from typing import Any

from holdfast._handler.diagnostics.location import OWNERS
from holdfast._handler.runners.control_flow import count_open_withs, may_catch, may_return_true

EXITS = ("__exit__", "__aexit__")
GENERATOR_EXITS = ("_GeneratorContextManager.__exit__", "_AsyncGeneratorContextManager.__aexit__")
"""These methods of contextlib let an error pass unless their generator catches it."""
_PASSING_EXITS = ("Timeout.__aexit__", "_ContextManagerMixin.__aexit__", "DurableHold.__aexit__")
"""Those of asyncio's timeouts, locks and semaphores, and of ``ctx.hold``."""


def passes_errors(awaitable: Any, frame: FrameType) -> bool:
    """``frame`` is that of the awaitable. From Python 3.14 on, the stack has an exit and its manager separately."""
    held = gc.get_referents(awaitable)
    functions = (each.__func__ if type(each) is MethodType else each for each in held)
    exits = [each for each in functions if type(each) is FunctionType and each.__name__ in EXITS]
    if len(exits) != count_open_withs(frame.f_code, frame.f_lasti) or not all(map(_lets_pass, exits)):
        return False
    managers = (each.__self__ if type(each) is MethodType else each for each in held)
    return not any(_generator_may_catch(each) for each in managers if type(each).__module__ == "contextlib")


def _lets_pass(function: FunctionType) -> bool:
    if OWNERS[function.__code__.co_filename]:
        return not may_return_true(function.__code__)
    return function.__qualname__ in (*GENERATOR_EXITS, *_PASSING_EXITS)


def _generator_may_catch(manager: Any) -> bool:
    generator = getattr(manager, "gen", None)
    frame = getattr(generator, "ag_frame", None) or getattr(generator, "gi_frame", None)
    return frame is not None and may_catch(frame.f_code, frame.f_lasti)
