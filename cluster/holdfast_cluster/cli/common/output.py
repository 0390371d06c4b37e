"""Output helpers: tables and lines for people, and JSON documents for programs."""

from __future__ import annotations

import base64
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from holdfast_proto.names.namespaces import FOUND_IN_HEADER, NAMESPACE_VARIABLE
from holdfast_proto.notation.text import escaped, printable_json, with_address_option, with_namespace_option
from holdfast_proto.system.platforms import portable_json

if TYPE_CHECKING:
    from rich.table import Table

UNLIMITED_COLUMNS = 10_000
"""A console width large enough that no table is wrapped."""
GAP_COLUMNS = 3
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


def with_whole_commands(remedy: str, invocation_id: str, *, err: bool = False) -> str:
    """On a terminal, complete the commands that a remedy gives as ``VERB ID ...``. Call `advice` afterwards.

    A node leaves a command incomplete if a program that runs each command of a remedy must not run it.
    """
    if not (sys.stderr if err else sys.stdout).isatty():
        return remedy
    return re.sub(rf"`(?=[a-z-]+ {re.escape(invocation_id)}\b)", "`holdfast invocations ", remedy)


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


def print_json(document: Any, *, indent: int | None = 2) -> None:
    click.echo(portable_json(printable_json(document, indent)))


def print_value(value: bytes, *, newline: bool = True) -> None:
    """Print a client's value: byte for byte into a pipe or file, and with control characters escaped on a terminal."""
    if sys.stdout.isatty():
        value = escaped(value.decode("utf-8", "backslashreplace"), keep="\n\t").encode()
    click.echo(value, nl=newline)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], *, empty: str) -> None:
    """Print a table, or the message ``empty`` on stderr if there are no rows.

    Cells are never truncated, since users copy ids from them; the terminal wraps lines that are too long.
    """
    from rich.console import Console

    rows = list(rows)
    if not rows:
        click.echo(printable(advice(empty)), err=True)
        return
    console = Console(width=None if sys.stdout.isatty() else UNLIMITED_COLUMNS, highlight=False)
    if columns_needed(columns, rows) > console.width:
        console.width = UNLIMITED_COLUMNS
    if len(rows) > LONG_TABLE_ROWS:
        click.echo("\n".join(_long_table(columns, rows)))
        return
    with console.capture() as printed:
        console.print(table_of(columns, rows))
    for line in printed.get().splitlines():
        click.echo(line.rstrip())


def _long_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield the same lines as `table_of` without wrapping, 100 times faster: a journal can have 10,000 entries."""
    from rich.cells import cell_len

    visible = [[name.removesuffix(">") for name in columns], *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(cell_len, cells)) for cells in zip(*visible, strict=True)]
    right = [name.endswith(">") for name in columns]
    for number, row in enumerate(visible):
        cells = []
        for cell, width, is_right in zip(row, widths, right, strict=True):
            space = " " * (width - cell_len(cell))
            cells.append(space + cell if is_right else cell + space)
        yield (" " * GAP_COLUMNS).join(cells).rstrip()
        if number == 0:
            yield "─" * (sum(widths) + GAP_COLUMNS * (len(widths) - 1))


def columns_needed(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """Return the least width of a terminal on which the table's lines are not broken."""
    from rich.cells import cell_len

    *widths, last = (max(map(cell_len, cells)) for cells in zip(columns, *rows, strict=True))
    return sum(widths) + GAP_COLUMNS * len(widths) + min(last, LAST_COLUMNS_MIN)


def table_of(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    """Build a table. A column whose name ends with ">" is right-aligned."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    table = Table(box=box.SIMPLE_HEAD, pad_edge=False, show_edge=False, header_style="bold")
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
    """Return a value as text, or as base64 if it is not UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return f"({len(value):,} bytes, base64) {base64.b64encode(value).decode()}"


def printable(text: str) -> str:
    """Return one line of output. Keys, names and errors hold whatever clients sent, so line breaks and characters that
    control the terminal are escaped."""
    return escaped(text)


def one_line(text: str, characters_max: int) -> str:
    flat = " ".join(text.split())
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

    def _write(self, text: str) -> None:
        sys.stderr.write(f"\r{text:<{self._width}}" + ("" if text else "\r"))
        sys.stderr.flush()
        self._width = len(text)
