"""Runs a command on a real terminal, in a pipe and with ``--json``, and checks that all three tell the same facts."""

from __future__ import annotations

import json
import os
import pty
import re
import subprocess
import sys
import termios
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.cluster.real_node import RealNode

_SCRIPT = str(Path(sys.executable).with_name("holdfast"))
_CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_PROGRESS = re.compile(r"(?m)^.*\r(?!\n)")
_VARYING = re.compile(r"\b(\d+m )?\d+(\.\d)? ?(ms|s|m)\b|\b(inv|job)_\w+|\bleader( +\d+)+")
"""Ages, a partition's counters, and ids, since a command that changes something needs new work for each run."""
_WORD = re.compile(r"\w+")


def on_terminal(node: RealNode, *arguments: str, size: tuple[int, int] = (200, 500)) -> tuple[int, str]:
    """Return the exit code and the text that remains on a terminal of so many lines and columns."""
    window, device = pty.openpty()
    termios.tcsetwinsize(device, size)
    environment = {name: value for name, value in os.environ.items() if name not in ("COLUMNS", "LINES")}
    environment |= {"HOLDFAST_ADDRESS": node.address, "TERM": "xterm", **node.environment}
    shown = b""
    with subprocess.Popen(
        [_SCRIPT, *arguments], stdin=device, stdout=device, stderr=device, env=environment
    ) as process:
        os.close(device)
        with suppress(OSError):  # Linux reports the end of a terminal's output as an error.
            while data := os.read(window, 65_536):
                shown += data
    os.close(window)
    return process.returncode, _PROGRESS.sub("", _CONTROL.sub("", shown.decode())).replace("\r\n", "\n")


def words_of(text: str) -> Counter[str]:
    """Return what a text says, regardless of its layout."""
    return Counter(_WORD.findall(_VARYING.sub("varies", text)))


def texts_in(document: Any) -> Iterator[str]:
    if isinstance(document, str):
        yield document
    elif isinstance(document, dict | list):
        for each in document.values() if isinstance(document, dict) else document:
            yield from texts_in(each)


def three_outputs(
    node: RealNode, *arguments: str, code: int = 0, prepare: Callable[[], tuple[str, ...]] = tuple
) -> tuple[str, Any]:
    """Return the piped text and the JSON document. ``prepare`` is called before each run, and returns more arguments.

    A terminal and a pipe must get the same words, JSON must have each warning, and its stderr only an error.
    """
    shown_code, shown = on_terminal(node, *arguments, *prepare())
    piped, as_json = node.cli(*arguments, *prepare()), node.cli(*arguments, *prepare(), "--json")
    assert (shown_code, piped.code, as_json.code) == (code, code, code), (shown, piped, as_json)
    assert words_of(shown) == words_of(piped.out + piped.err), (shown, piped)
    error = json.loads(as_json.err or "{}")
    assert ("error" in error) == bool(code), as_json
    document = as_json.json if as_json.out else error
    told = [words_of(each) for each in texts_in([document, error])]
    for warning in re.findall(r"(?m)^warning: (.*)", piped.err):
        assert words_of(warning) in told, (warning, document)
    return piped.out + piped.err, document
