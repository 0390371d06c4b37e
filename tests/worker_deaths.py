"""A pytest plugin that says why a worker of pytest-xdist has died. pytest-xdist itself only names the test.

A worker writes its last words to a file: faulthandler's dump at a fatal signal, or its log and the stacks of its
threads and tasks at ``os._exit``, which is also how pytest-timeout ends it. The main process adds them to the failure.
With ``CI=true`` pytest repeats that at the end of its output. CI may keep only that end, so the cause comes last.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import inspect
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from traceback import walk_stack
from types import FrameType
from typing import Any, NoReturn

import pytest

FRAMES_SHOWN = 12
LOG_LINES_SHOWN = 10
EXIT_SECONDS_MAX = 5.0
"""How long the main process waits for the status of a worker whose connection has ended."""
_FOLDER = pytest.StashKey[Path]()

# ---------------------------------------------------------------- in a worker


@pytest.hookimpl(trylast=True)  # After pytest has pointed faulthandler to stderr.
def pytest_configure(config: pytest.Config) -> None:
    if (path := getattr(config, "workerinput", {}).get("last_words")) is None:
        return
    file, worker, real_exit = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND), os.getpid(), os._exit
    faulthandler.enable(file)

    def explain_and_exit(status: int) -> NoReturn:
        try:
            if os.getpid() == worker:  # Not in a forked child.
                for line in _last_words(config, sys._getframe(1)):
                    os.write(file, f"{line}\n".encode(errors="replace"))
        finally:
            real_exit(status)

    os._exit = explain_and_exit


def _last_words(config: pytest.Config, caller: FrameType) -> Iterator[str]:
    if (logs := config.pluginmanager.get_plugin("logging-plugin")) is not None:
        yield from (f"log: {line}" for line in logs.report_handler.stream.getvalue().splitlines()[-LOG_LINES_SHOWN:])
    others = [top for ident, top in sys._current_frames().items() if ident != threading.get_ident()]
    yield from _grouped("thread", map(_callers, others))
    # `asyncio.all_tasks` needs the loop, and `isinstance` would wake lazy proxies.
    tasks = [each for each in gc.get_objects() if issubclass(type(each), asyncio.Task) and not each.done()]
    yield from _grouped("task", ([*_awaited_frames(task.get_coro())][::-1] for task in tasks))
    is_timeout = caller.f_globals.get("__name__") == "pytest_timeout"
    yield "the test has timed out" if is_timeout else f"os._exit was called in {_describe(_callers(caller))}"


def _callers(top: FrameType) -> list[FrameType]:
    return [frame for frame, _ in walk_stack(top)]


def _awaited_frames(awaitable: Any) -> Iterator[FrameType]:
    """Unlike asyncio's call graph, this also enters asynchronous generators, such as a context manager that exits."""
    while awaitable is not None:
        if frame := getattr(awaitable, "cr_frame", None) or getattr(awaitable, "ag_frame", None):
            yield frame
            awaitable = awaitable.cr_await if inspect.iscoroutine(awaitable) else awaitable.ag_await
        else:
            awaitable = next(filter(inspect.isasyncgen, gc.get_referents(awaitable)), None)


def _grouped(kind: str, stacks: Iterable[list[FrameType]]) -> list[str]:
    """Return a line for each different stack. The deepest come last, since idle threads and tasks have shallow ones."""
    counts = Counter(map(_describe, sorted(stacks, key=len)))
    return [f"{kind} ({count}): {stack}" for stack, count in counts.items() if stack]


def _describe(frames: list[FrameType]) -> str:
    shown = frames[:FRAMES_SHOWN]
    return " < ".join(f"{each.f_code.co_name} {Path(each.f_code.co_filename).name}:{each.f_lineno}" for each in shown)


# ---------------------------------------------------------------- in the main process


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    if _FOLDER not in node.config.stash:
        folder = TemporaryDirectory(prefix="holdfast-last-words-")
        node.config.add_cleanup(folder.cleanup)
        node.config.stash[_FOLDER] = Path(folder.name)
    node.workerinput["last_words"] = str(node.config.stash[_FOLDER] / node.gateway.id)


@pytest.hookimpl(optionalhook=True)
def pytest_handlecrashitem(report: Any) -> None:
    file = Path(report.node.workerinput["last_words"])
    status, words = _exit_status(report.node.gateway._io.popen), file.read_text(errors="replace")
    lines = _shortened_dump(words) if words.startswith("Fatal Python error") else words.splitlines()
    report.longrepr = "\n".join([report.longrepr, *lines, status])


def _shortened_dump(dump: str) -> list[str]:
    """Return the top of each stack in faulthandler's dump, ending with the thread that got the signal."""
    cause, *stacks = (part.splitlines() for part in dump.split("\n\n") if part and not part.startswith("Extension"))
    stacks.sort(key=lambda stack: stack[0].startswith("Current thread"))
    return [*(line for stack in stacks for line in stack[: 1 + FRAMES_SHOWN]), *cause]


def _exit_status(worker: subprocess.Popen[bytes]) -> str:
    try:
        status = worker.wait(EXIT_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        return "the worker still runs, but its connection has ended"
    if status < 0:
        return f"the worker was ended by signal {-status} ({signal.strsignal(-status)})"
    return f"the worker has exited with status {status}"
