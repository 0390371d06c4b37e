"""Reads the ``.env`` file for `holdfast dev`. It holds secrets, so no message shows a value or a line of it."""

from __future__ import annotations

import codecs
import os
from io import StringIO
from pathlib import Path

from dotenv.parser import parse_stream
from dotenv.variables import parse_variables

from holdfast_cluster.cli.common.failure import USAGE, CommandFailed


def load_env_file(path: Path) -> None:
    """Add the file's variables to the environment, except those that are set already. Raises CommandFailed."""
    if not path.is_file():  # A directory of this name is a virtual environment.
        return
    text = _read_text(path)
    variables: dict[str, str] = {}
    for binding in parse_stream(StringIO(text)):
        source = binding.original.string
        is_name_alone = binding.key is not None and binding.value is None
        if binding.error or is_name_alone or "\0" in source or "=" in (binding.key or ""):
            blank_lines = source[: len(source) - len(source.lstrip())].count("\n")
            line = binding.original.line + blank_lines
            raise CommandFailed(f"{path}, line {line}: expected NAME=value; check its quotes and spaces", USAGE)
        if binding.key is not None and binding.value is not None:
            is_literal = source.partition("=")[2].lstrip().startswith("'")  # as in a shell; dotenv would expand it
            variables[binding.key] = binding.value if is_literal else _expand(binding.value, variables)
    os.environ.update({**variables, **os.environ})


def _expand(value: str, earlier: dict[str, str]) -> str:
    """Replace each ``${NAME}`` with its value in the environment, or else in the file's earlier lines."""
    known = {**earlier, **os.environ}
    return "".join(part.resolve(known) for part in parse_variables(value))


def _read_text(path: Path) -> str:
    try:
        data = path.read_bytes()
        is_utf_16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as Windows PowerShell writes it
        return data.decode("utf-16" if is_utf_16 else "utf-8-sig").replace("\r\n", "\n")
    except OSError as error:
        raise CommandFailed(f"{path} can't be read: {error.strerror}", USAGE) from None
    except UnicodeDecodeError as error:
        raise CommandFailed(f"{path} is not valid UTF-8 at byte {error.start}; save it as UTF-8", USAGE) from None
