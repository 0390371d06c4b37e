"""Output helpers: tables and lines for people, and JSON documents for programs.

A command tells the same facts on a terminal, in a pipe and in JSON. A terminal changes only the presentation: colours,
widths, line breaks and progress. Only this package asks whether a stream is one, and it does not pass the answer on.
"""

from __future__ import annotations

import base64
import os
import re
import shutil
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from holdfast_cluster.cli.common.remarks import NOTES, WARNINGS, pending_remarks
from holdfast_proto.features.encoded_texts import without_pieces
from holdfast_proto.journal.framing import CODEC_MARK
from holdfast_proto.names.namespaces import FOUND_IN_HEADER, NAMESPACE_VARIABLE
from holdfast_proto.notation.text import escaped, printable_json, with_address_option, with_namespace_option
from holdfast_proto.system.platforms import portable_json

if TYPE_CHECKING:
    from rich.table import Table

UNLIMITED_COLUMNS = 10_000
"""A console width large enough that no table is wrapped."""
GAP_COLUMNS, NARROW_GAP_COLUMNS = 3, 2
LONG_TABLE_ROWS = 200
LAST_COLUMNS_MIN = 16
"""The last column is wrapped only if at least this much terminal width remains for it."""
_COMMAND = re.compile(r"""`(holdfast (?:[^`'"]|'[^']*'|"[^"]*")+)`[,;.:]?""")
"""A command in backticks, with the punctuation after it. A name in the shell's quotes may contain backticks."""


def advice(text: str, address: str = "") -> str:
    """Add ``--address`` and ``--namespace`` to the commands that ``text`` suggests, so that they can be copied.

    The default is the address on this command's own command line, if there is one.
    """
    context = click.get_current_context(silent=True)
    if not address and context is not None:
        is_explicit = context.get_parameter_source("address") is ParameterSource.COMMANDLINE
        address = context.params["address"] if is_explicit else ""
    if context is not None:
        text = with_namespace_option(
            text, context.meta.get(NAMESPACE_VARIABLE) or context.meta.get(FOUND_IN_HEADER, "")
        )
    return with_address_option(text, address)


def commands_apart(line: str, indent: str = "", *, err: bool = False) -> str:
    """Return a line of advice, ready to print. On a terminal, each command stands alone on a line, to be copied.

    ``indent`` precedes the further lines, and ``err`` says that the result goes to stderr. Call `advice` first, which
    needs the backticks. Don't pass an app's error, since a command that it quotes would look like advice.
    """
    line = printable(line)
    if not (sys.stderr if err else sys.stdout).isatty():
        return line
    first, *rest = _COMMAND.split(line)
    lines = [first.rstrip()]
    for command, words in zip(rest[::2], rest[1::2], strict=True):
        lines += [f"{indent}  {command}", indent + words.strip()]
    return "\n".join(each for each in lines if each.strip())


def warn(text: str, *, is_advice: bool = False, **fields: Any) -> None:
    """Print a warning on stderr. With ``--json``, add it to the document's ``warnings``, and add ``fields`` beside it.

    ``is_advice`` says that the commands in the text are ours. Those that an app's error quotes are not.
    """
    _remark(WARNINGS, text, fields, is_advice=is_advice)


def note(text: str, *, is_advice: bool = False, **fields: Any) -> None:
    """Like `warn`, for the member ``notes``."""
    _remark(NOTES, text, fields, is_advice=is_advice)


def add_fields(**fields: Any) -> None:
    """With ``--json``, add members to the result, or to the error if the command fails before it has one."""
    if (remarks := pending_remarks()) is not None:
        remarks.add_fields(fields)


def _remark(member: str, text: str, fields: dict[str, Any], *, is_advice: bool) -> None:
    text = advice(text) if is_advice else text
    if (remarks := pending_remarks()) is not None:
        remarks.add_text(member, text)
        remarks.add_fields(fields)
    else:
        line = _labelled(member, text)
        click.echo(commands_apart(line, err=True) if is_advice else printable(line), err=True)


def _labelled(member: str, text: str) -> str:
    return f"warning: {text}" if member == WARNINGS else text


def warn_from_any_thread() -> Callable[[str], None]:
    """Return a function like `warn` for threads, which have no click context, and which may interrupt `Progress`."""
    if (remarks := pending_remarks()) is not None:
        return lambda text: remarks.add_text(WARNINGS, text)
    erasure = "\r\x1b[K" if sys.stderr.isatty() else ""
    return lambda text: click.echo(erasure + printable(_labelled(WARNINGS, text)), err=True)


def print_pending_remarks() -> None:
    """Print the remarks that no JSON document has taken yet: before a prompt, or after a document that is a list."""
    if (remarks := pending_remarks()) is not None:
        for member in (WARNINGS, NOTES):
            for text in remarks.texts(member):
                click.echo(printable(_labelled(member, text)), err=True)


def print_json(document: Any, *, indent: int | None = 2) -> None:
    """Print a document. An object gains the command's remarks so far."""
    if isinstance(document, dict) and (remarks := pending_remarks()) is not None:
        document = remarks.move_into(document)
    click.echo(portable_json(printable_json(document, indent)))


def print_value(value: bytes, *, is_optional: bool = False) -> None:
    """Print a client's value: byte for byte into a pipe or file, and with control characters escaped on a terminal.

    If it ``is_optional``, a pipe gets no final newline for an empty one.
    """
    if sys.stdout.isatty():
        click.echo(escaped(value.decode("utf-8", "backslashreplace"), keep="\n\t").encode())
    else:
        click.echo(value, nl=bool(value) or not is_optional)


def screen_size() -> os.terminal_size:
    """Return the room for output, which has no bounds in a pipe or file."""
    if sys.stdout.isatty():
        return shutil.get_terminal_size()
    return os.terminal_size((UNLIMITED_COLUMNS, sys.maxsize))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], *, empty: str) -> None:
    """Print a table, or the message ``empty`` on stderr if there are no rows."""
    if rows := list(rows):
        click.echo("\n".join(table_lines(columns, rows)))
    else:
        click.echo(printable(advice(empty)), err=True)


def table_lines(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    """Lay out a table. A column whose name ends with ">" is right-aligned.

    Cells are never truncated, since users copy ids from them; the terminal wraps lines that are too long.
    """
    from rich.console import Console

    width = screen_size().columns
    gap = next((each for each in (GAP_COLUMNS, NARROW_GAP_COLUMNS) if _width(columns, rows, each) <= width), None)
    if gap is None:
        width, gap = UNLIMITED_COLUMNS, GAP_COLUMNS
    if len(rows) > LONG_TABLE_ROWS:
        return list(_long_table(columns, rows, gap))
    console = Console(width=width, highlight=False)
    with console.capture() as printed:
        console.print(_table_of(columns, rows, gap))
    return [line.rstrip() for line in printed.get().splitlines()]


def _long_table(columns: Sequence[str], rows: Sequence[Sequence[str]], gap: int) -> Iterator[str]:
    """Yield the same lines as `_table_of` without wrapping, 100 times faster: a journal can have 10,000 entries."""
    from rich.cells import cell_len

    visible = [[name.removesuffix(">") for name in columns], *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(cell_len, cells)) for cells in zip(*visible, strict=True)]
    right = [name.endswith(">") for name in columns]
    for number, row in enumerate(visible):
        cells = []
        for cell, width, is_right in zip(row, widths, right, strict=True):
            space = " " * (width - cell_len(cell))
            cells.append(space + cell if is_right else cell + space)
        yield (" " * gap).join(cells).rstrip()
        if number == 0:
            yield "─" * (sum(widths) + gap * (len(widths) - 1))


def _width(columns: Sequence[str], rows: Sequence[Sequence[str]], gap: int) -> int:
    """Return the least width of a terminal on which the table's lines are not broken."""
    from rich.cells import cell_len

    *widths, last = (max(map(cell_len, cells)) for cells in zip(columns, *rows, strict=True))
    return sum(widths) + gap * len(widths) + min(last, LAST_COLUMNS_MIN)


def _table_of(columns: Sequence[str], rows: Iterable[Sequence[str]], gap: int) -> Table:
    from rich import box
    from rich.table import Table
    from rich.text import Text

    padding = (0, gap - 2, 0, 1)  # The box adds one column.
    table = Table(box=box.SIMPLE_HEAD, padding=padding, pad_edge=False, show_edge=False, header_style="bold")
    for number, name in enumerate(columns):
        last = number == len(columns) - 1
        table.add_column(
            name.removesuffix(">"), justify="right" if name.endswith(">") else "left", no_wrap=not last, overflow="fold"
        )
    for row in rows:
        table.add_row(*(Text(printable(cell)) for cell in row))
    return table


def print_fields(fields: Iterable[tuple[str, str]]) -> None:
    """Print one name and value per line, omitting empty values."""
    visible = [(name, value) for name, value in fields if value]
    width = max((len(name) for name, _ in visible), default=0)
    for name, value in visible:
        click.echo(f"{name:<{width}}  {printable(value)}")


def format_value(value: bytes) -> str:
    """Return a value as text, or as base64 if it is not UTF-8. Of an encoded one, return only the size."""
    if value.startswith(CODEC_MARK):
        return f"({len(value):,} bytes, encoded by a codec)"
    try:
        return value.decode()
    except UnicodeDecodeError:
        return f"({len(value):,} bytes, base64) {base64.b64encode(value).decode()}"


def printable(text: str) -> str:
    """Return one line of output. Keys, names and errors hold whatever clients sent, so line breaks and characters that
    control the terminal are escaped."""
    return escaped(without_pieces(text))


def one_line(text: str, characters_max: int) -> str:
    flat = " ".join(without_pieces(text).split())
    return flat if len(flat) <= characters_max else flat[: characters_max - 1] + "…"


PROGRESS_DELAY_SECONDS = 0.5
REDRAW_SECONDS = 0.1


class Progress:
    """A progress line on stderr, shown only on a terminal and only for operations that take a while."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._drawn_at = 0.0
        self._width = 0
        self._visible = sys.stderr.isatty()
        self._logs = not self._visible and pending_remarks() is None

    def __enter__(self) -> Progress:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._width:
            self._write("")

    def show(self, text: str) -> None:
        now = time.monotonic()
        if self._visible and now - self._started_at > PROGRESS_DELAY_SECONDS and now - self._drawn_at > REDRAW_SECONDS:
            self._drawn_at = now
            self._write(text)

    def log(self, text: str) -> None:
        """Write a line of progress where `show` draws nothing, unless the command prints JSON."""
        if self._logs:
            click.echo(printable(text), err=True)

    def _write(self, text: str) -> None:
        sys.stderr.write(f"\r{text:<{self._width}}" + ("" if text else "\r"))
        sys.stderr.flush()
        self._width = len(text)
