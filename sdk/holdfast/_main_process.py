"""Tells a worker's main process from those that it supervises, which run the same program again.

All code before ``serve`` therefore runs once in each process. That is right for settings and connections, but a send
would start its job once for each process, and again for each replacement. So such a send is refused. A call is not,
because each process may need its result.
"""

from __future__ import annotations

import os

from holdfast.errors import UsageError

SUPERVISOR_VARIABLE = "HOLDFAST_SUPERVISOR_PID"

_SUPERVISOR_PID = os.environ.get(SUPERVISOR_VARIABLE)
_repeats_main_block = _SUPERVISOR_PID is not None


def is_main_process() -> bool:
    """Return False in the processes that a worker's supervisor has started, and True in the one that you have started.

    With ``serve(processes=...)``, each process runs your program from its beginning. Use this for what must happen once
    for each start of the worker::

        if __name__ == "__main__":
            if is_main_process():
                create_tables()
            serve([jobs], processes=4)

    In the other processes, a send, a signal or a publish without a key raises UsageError until ``serve`` is called. In
    the main process, a send before ``serve`` needs a running cluster that already knows the handler.
    """
    return _SUPERVISOR_PID is None


def end_main_block() -> None:
    """Allow all sends from now on. A program that a step starts is a main process again."""
    global _repeats_main_block
    _repeats_main_block = False
    os.environ.pop(SUPERVISOR_VARIABLE, None)


def refuse_if_repeated(action: str, name: str, idempotency_key: str | None) -> None:
    """Raise UsageError if each process of the worker would do this. A pool that the program has forked never reaches
    ``serve``, so only the supervisor's own children count."""
    if _repeats_main_block and idempotency_key is None and str(os.getppid()) == _SUPERVISOR_PID:
        raise UsageError(
            f"this would {action} {name} again: each process of a worker runs the program up to serve(). Put it under "
            "`if holdfast.is_main_process():`"
        )
