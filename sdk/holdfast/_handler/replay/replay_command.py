"""The app's side of ``holdfast invocations replay`` and ``check``.

These commands start the app normally, with the recording named in the environment. `serve` and `Endpoint` then replay
it instead of serving, so everything that the app passes to them, including its codec, is as in production.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
import io
import os
import pdb  # noqa: T100 - used by --pdb
import sys
from collections.abc import Callable, Iterable
from dis import findlinestarts
from pathlib import Path
from typing import Any, NoReturn

from holdfast._registration import ServiceBase
from holdfast.codec import Codec
from holdfast.interceptor import Interceptor
from holdfast.replaying import HandlerGone, NotReplayable, Replayed, replay
from holdfast_proto import admin_pb2
from holdfast_proto.notation.text import escaped, marked_lines, printable_json
from holdfast_proto.system.platforms import has_code_page, portable_json

RECORDING = "HOLDFAST_REPLAY"
"""The environment variable that names the recording file or, with CHECK, a directory of them."""
MODE_VARIABLE = "HOLDFAST_REPLAY_AS"
"""The environment variable with the mode: ``text``, ``json``, ``pdb`` (text, under the debugger) or CHECK."""
CHECK = "check"
DIFFERS, NOT_REPLAYABLE = 1, 2


def run(services: Iterable[ServiceBase], codec: Codec | None, interceptors: Iterable[Interceptor]) -> int:
    """Replay the recording, print the result, and return the exit code."""
    if os.environ.get(MODE_VARIABLE) == CHECK:
        return _check(services, codec, interceptors)
    recording = _take(Path(os.environ[RECORDING]))
    how = os.environ.get(MODE_VARIABLE, "text")
    try:
        wrap = _with_breakpoint if how == "pdb" else None
        replayed = replay(services, recording, codec=codec, interceptors=interceptors, wrap=wrap)
    except NotReplayable as error:
        print(marked_lines(f"holdfast: {error}"), file=sys.stderr)
        return NOT_REPLAYABLE
    if how == "json":
        print(portable_json(printable_json(dataclasses.asdict(replayed), indent=2)))
    else:
        _show(replayed)
    return 0 if replayed.as_recorded else DIFFERS


async def run_and_exit(
    services: Iterable[ServiceBase], codec: Codec | None, interceptors: Iterable[Interceptor]
) -> NoReturn:
    """Call `run` from a program with its own event loop, then exit the process directly.

    An enclosing web server would treat an exception as a failed start, and a return as the signal to serve.
    """
    code = await asyncio.to_thread(run, services, codec, interceptors)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


def _take(recording: Path) -> admin_pb2.InvocationDetail:
    """Read and delete a recording. The deletion shows the CLI that the app reached `serve` before it exited."""
    detail = admin_pb2.InvocationDetail.FromString(recording.read_bytes())
    recording.unlink()
    return detail


def _check(services: Iterable[ServiceBase], codec: Codec | None, interceptors: Iterable[Interceptor]) -> int:
    """Replay each recording, and print a line of JSON that reports whether the code still matches it."""
    for path in sorted(Path(os.environ[RECORDING]).iterdir()):
        recording = _take(path)
        line = {"id": recording.invocation.id}
        try:
            replayed = replay(services, recording, codec=codec, interceptors=interceptors)
            line |= {"end": replayed.end, "message": _short(replayed.message), "cause": _short(replayed.cause)}
        except HandlerGone as error:
            line |= {"end": "differs", "message": str(error)}
        except NotReplayable as error:
            line |= {"end": "not replayable", "message": str(error)}
        print(portable_json(printable_json(line)))
    return 0


def _show(replayed: Replayed) -> None:
    stream = sys.stdout
    if has_code_page(stream) and isinstance(stream, io.TextIOWrapper):
        stream.reconfigure(errors="backslashreplace")
    print(escaped(f"{replayed.target} ({replayed.id})"))
    lines = [(_short(line.where), line.command, line.result or "nothing yet") for line in replayed.lines]
    widths = [max((len(line[column]) for line in lines), default=0) for column in (0, 1)]
    for number, (where, command, result) in enumerate(lines, 1):
        print(escaped(f"{number:>5}  {where:<{widths[0]}}  {command:<{widths[1]}}  {result}"))
    print(marked_lines(_short(replayed.message)))


def _short(text: str) -> str:
    """Make the paths in ``text`` relative to the working directory."""
    return text.replace(f"{Path.cwd()}{os.sep}", "")


def _with_breakpoint(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``function`` so that the debugger stops at its first line."""
    if inspect.iscoroutinefunction(function):

        async def debugged(*args: Any, **kwargs: Any) -> Any:
            _stop_in(function)
            return await function(*args, **kwargs)

        return debugged

    def plain(*args: Any, **kwargs: Any) -> Any:
        _stop_in(function)
        return function(*args, **kwargs)

    return plain


def _stop_in(function: Callable[..., Any]) -> None:
    code = function.__code__
    first = next(line for _, line in findlinestarts(code) if (line or 0) > code.co_firstlineno)
    debugger = pdb.Pdb(nosigint=True)
    debugger.reset()
    # Set the bottom frame explicitly. The default is the handler's caller, at whose awaits pdb would stop.
    debugger.botframe = sys._getframe(2)  # pyright: ignore[reportPrivateUsage]
    debugger.set_break(code.co_filename, first, temporary=True)
    debugger.set_continue()
    sys.settrace(debugger.trace_dispatch)
