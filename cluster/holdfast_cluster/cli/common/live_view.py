"""Shows something that changes: redrawn on a terminal, and as one frame after another anywhere else."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import TracebackType
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from rich.live import Live


class LiveView:
    def __init__(self, *, full_screen: bool) -> None:
        self._full_screen = full_screen
        self._live: Live | None = None

    def __enter__(self) -> LiveView:
        if sys.stdout.isatty():
            from rich.live import Live

            self._live = Live(screen=self._full_screen, auto_refresh=False)
            self._live.__enter__()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live is not None:
            self._live.__exit__(kind, error, trace)

    def show(self, lines: Sequence[str], *, is_news: bool = True) -> None:
        """Show a frame of printable lines. Unless it ``is_news``, it is not worth another copy in a log."""
        from rich.text import Text

        if self._live is None:
            if is_news:
                click.echo("\n".join([*lines, ""]))
            return
        console = self._live.console
        rows = [row for line in lines for row in Text.from_ansi(line).wrap(console, console.width)]
        if len(rows) > console.height:
            shown = console.height - 1
            rows[shown:] = [Text(f"{len(rows) - shown:,} more lines don't fit into this window", no_wrap=True)]
        self._live.update(Text("\n").join(rows), refresh=True)
