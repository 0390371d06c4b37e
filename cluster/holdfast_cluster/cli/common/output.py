"""What commands print: tables and lines for people, one JSON document for programs."""

from __future__ import annotations

import base64
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from holdfast_proto.text import escaped, printable_json, with_address_option

if TYPE_CHECKING:
    from rich.table import Table

UNCUT_COLUMNS = 10_000
"""Width of a table of which nothing may be cut."""
GAP_COLUMNS = 3
LONG_ROWS = 200
LAST_COLUMNS_MIN = 16
"""The last column is folded when there is still so much room for it."""


def advice(text: str, address: str = "") -> str:
    """``text`` with commands in it that ask the node at ``address``. By default that is the node that this command was
    told to ask, as whoever copies one of them would ask another node without it."""
    context = click.get_current_context(silent=True)
    if not address and context is not None:
        told = context.get_parameter_source("address") is ParameterSource.COMMANDLINE
        address = context.params["address"] if told else ""
    return with_address_option(text, address)


def print_json(document: Any) -> None:
    click.echo(printable_json(document, indent=2))


def print_value(value: bytes, *, newline: bool = True) -> None:
    """Print a client's value: byte for byte into a pipe or file, and with control characters escaped on a terminal."""
    if sys.stdout.isatty():
        value = escaped(value.decode("utf-8", "backslashreplace"), keep="\n\t").encode()
    click.echo(value, nl=newline)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], *, empty: str) -> None:
    """``empty`` is said, on stderr, when there are no rows. Nothing is cut, as ids are there to be copied: when a
    terminal has no room for the table, its lines go on in the next ones."""
    from rich.console import Console

    rows = list(rows)
    if not rows:
        click.echo(printable(advice(empty)), err=True)
        return
    console = Console(width=None if sys.stdout.isatty() else UNCUT_COLUMNS, highlight=False)
    if _columns_needed(columns, rows) > console.width:
        console.width = UNCUT_COLUMNS
    if len(rows) > LONG_ROWS:
        click.echo("\n".join(_long_table(columns, rows)))
        return
    with console.capture() as printed:
        console.print(table_of(columns, rows))
    for line in printed.get().splitlines():
        click.echo(line.rstrip())


def _long_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """What `table_of` looks like where nothing has to be folded, a hundred times as fast: a journal has ten thousand
    entries."""
    from rich.cells import cell_len

    shown = [[name.removesuffix(">") for name in columns], *([printable(cell) for cell in row] for row in rows)]
    widths = [max(map(cell_len, cells)) for cells in zip(*shown, strict=True)]
    right = [name.endswith(">") for name in columns]
    for number, row in enumerate(shown):
        cells = []
        for cell, width, is_right in zip(row, widths, right, strict=True):
            space = " " * (width - cell_len(cell))
            cells.append(space + cell if is_right else cell + space)
        yield (" " * GAP_COLUMNS).join(cells).rstrip()
        if number == 0:
            yield "─" * (sum(widths) + GAP_COLUMNS * (len(widths) - 1))


def _columns_needed(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    from rich.cells import cell_len

    *widths, last = (max(map(cell_len, cells)) for cells in zip(columns, *rows, strict=True))
    return sum(widths) + GAP_COLUMNS * len(widths) + min(last, LAST_COLUMNS_MIN)


def table_of(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    """A column whose name ends with ">" is aligned right."""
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
    """Name and value, one per line; those without a value are left out."""
    shown = [(name, value) for name, value in fields if value]
    width = max((len(name) for name, _ in shown), default=0)
    for name, value in shown:
        click.echo(f"{name:<{width}}  {printable(value)}")


def shown_value(value: bytes) -> str:
    """For a line of text: JSON and text as they are."""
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


SILENT_SECONDS = 0.5
REDRAW_SECONDS = 0.1


class Progress:
    def __init__(self) -> None:
        self._began = time.monotonic()
        self._drawn = 0.0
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
        if self._visible and now - self._began > SILENT_SECONDS and now - self._drawn > REDRAW_SECONDS:
            self._drawn = now
            self._write(text)

    def _write(self, text: str) -> None:
        sys.stderr.write(f"\r{text:<{self._width}}" + ("" if text else "\r"))
        sys.stderr.flush()
        self._width = len(text)
