"""Finds the error output of failed subprocesses, which Python leaves out of their exceptions' messages."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from traceback import walk_tb
from typing import cast

from holdfast._handler.attempt.invocation import Invocation
from holdfast_proto.journal.stack_traces import OUTPUT_BYTES_MAX, quote_outputs

_Failure = subprocess.CalledProcessError | subprocess.TimeoutExpired


def error_output(error: BaseException, invocation: Invocation) -> str:
    """Return the lines that precede the error's traceback, or "". They could reveal values that a codec hides."""
    if invocation.has_codec:
        return ""
    failures = (each for each in _shown_errors(error) if isinstance(each, _Failure))
    return quote_outputs((_command(each), output) for each in failures if (output := _captured(each)).strip())


def after_message(output: str) -> str:
    """Return an `error_output` as the end of a log message."""
    return f"\n{output}".rstrip()


def _shown_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors in a traceback: the error, its causes, and the members of groups."""
    pending, seen = [error], set[int]()
    while pending:
        if id(each := pending.pop()) in seen:
            continue
        seen.add(id(each))
        yield each
        if (earlier := each.__cause__ if each.__suppress_context__ else each.__context__) is not None:
            pending.append(earlier)
        if isinstance(each, BaseExceptionGroup):
            pending += reversed(cast("BaseExceptionGroup[BaseException]", each).exceptions)


def _command(failure: _Failure) -> str:
    """Return the command, unless the error has a subclass, whose message may hide a password in it."""
    is_plain = type(failure) in (subprocess.CalledProcessError, subprocess.TimeoutExpired)
    return str(getattr(failure, "cmd", "")) if is_plain else type(failure).__name__


def _captured(failure: _Failure) -> bytes:
    output = getattr(failure, "output" if _has_merged_streams(failure) else "stderr", None)  # A subclass may lack them.
    if isinstance(output, str):
        return output[-OUTPUT_BYTES_MAX:].encode(errors="replace")
    return bytes(output[-OUTPUT_BYTES_MAX:]) if isinstance(output, bytes | bytearray) else b""


def _has_merged_streams(failure: _Failure) -> bool:
    """Return whether `subprocess.run` was called with ``stderr=STDOUT``, which the error itself does not tell.

    Any other standard output is the program's data, and may be a secret.
    """
    return any(
        frame.f_globals is subprocess.__dict__ and frame.f_locals.get("kwargs", {}).get("stderr") == subprocess.STDOUT
        for frame, _ in walk_tb(failure.__traceback__)
    )
