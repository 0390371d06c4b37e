"""Lays out the troubles: a table with one line for each, and their remedies under the same numbers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from os import terminal_size

import click
from rich.cells import cell_len, set_cell_size

from holdfast_cluster.cli.cluster.trouble_lines import LEVELS, line_of
from holdfast_cluster.cli.common.durations import format_span
from holdfast_cluster.cli.common.output import advice, commands_apart, printable
from holdfast_cluster.core.troubles.kinds import OF_FAILING_HANDLER
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.namespaces import REFERENCE_SEPARATOR

COLOURS = {"error": "red", "warning": "yellow", "hold": "blue", "note": None}
GAP, INDENT = "  ", "    "
TEXT_COLUMNS_MIN = 30
"""The subject and the cause together get this much, even if a narrow terminal must then wrap the line."""
PADDED_COLUMNS_MAX = 100
"""A longer text only moves the rest of its own line, since in a pipe it may have thousands of characters."""
TRAILING_ROWS = 4
"""Room for the command's error and the shell's prompt."""


def trouble_screen(troubles: Sequence[pb.Trouble], size: terminal_size, now_ms: int) -> str:
    """A terminal shows the end of a long output, so the table comes last if the remedies would push it out of sight."""
    ordered = sorted(troubles, key=lambda each: LEVELS.index(line_of(each).level))
    table, remedies = "\n".join(_table(ordered, size.columns, now_ms)), "\n".join(_remedies(ordered))
    screen = f"{table}\n\n{remedies}"
    rows = sum(1 + max(0, cell_len(line) - 1) // size.columns for line in click.unstyle(screen).splitlines())
    if rows + TRAILING_ROWS <= size.lines:
        return screen
    return f"{remedies}\n\n{table}\n\nThe remedies are above, under the same numbers."


def _table(troubles: Sequence[pb.Trouble], columns: int, now_ms: int) -> Iterator[str]:
    levels = Counter(line_of(each).level for each in troubles)
    tally = ", ".join(f"{count} {level}{'s' * (count > 1)}" for level, count in levels.items())
    yield click.style(f"needs attention: {tally}", bold=True)
    rows = [["", "severity", "subject", "cause", "calls", "age"]]
    rows += [[f"{number:>2}", *_cells(each, now_ms)] for number, each in enumerate(troubles, 1)]
    numbers, severities, subjects, causes, counts, ages = (max(map(cell_len, each)) for each in zip(*rows, strict=True))
    room = max(TEXT_COLUMNS_MIN, columns - numbers - severities - counts - ages - len(GAP) * (len(rows[0]) - 1))
    is_cut = subjects + causes > room
    subjects = min(subjects, max(room // 2, room - causes))
    causes = min(causes, room - subjects)
    for number, level, subject, cause, count, age in rows:
        severity = click.style(level.ljust(severities), fg=COLOURS.get(level), bold=level == "error")
        texts = _fitted(subject, subjects), _fitted(cause, causes)
        yield GAP.join((number.rjust(numbers), severity, *texts, count.rjust(counts), age.rjust(ages)))
    if is_cut:
        yield "Texts with … are cut to this window; a pipe and --json have them whole."


def _cells(trouble: pb.Trouble, now_ms: int) -> list[str]:
    line = line_of(trouble)
    return [
        line.level,
        printable(REFERENCE_SEPARATOR.join(filter(None, (trouble.namespace, line.subject)))),
        printable(": ".join(filter(None, (line.condition, " ".join(line.detail.split()))))),
        f"{trouble.invocations:,}" if trouble.invocations else "-",
        format_span(max(0, now_ms - trouble.since_ms)) if trouble.since_ms else "-",
    ]


def _fitted(text: str, columns: int) -> str:
    if cell_len(text) > columns:
        return set_cell_size(text, columns - 1) + "…"
    return set_cell_size(text, max(cell_len(text), min(columns, PADDED_COLUMNS_MAX)))


def _remedies(troubles: Sequence[pb.Trouble]) -> Iterator[str]:
    yield click.style("what to do:", bold=True)
    for number, trouble in enumerate(troubles, 1):
        if number > 1:
            yield ""
        yield click.style(f"{number:>2}{GAP}{printable(trouble.summary)}", fg=COLOURS[line_of(trouble).level])
        yield commands_apart(INDENT + advice(trouble.remedy), INDENT)
        if trouble.kind in OF_FAILING_HANDLER and line_of(trouble).level in ("error", "warning"):
            command = "holdfast workers list" + (f" --namespace {trouble.namespace}" if trouble.namespace else "")
            hint = f"if it runs on workers, see whether only some of them fail: `{command}`"
            yield commands_apart(INDENT + advice(hint), INDENT)
