"""Draws the README's chart from the rows of `peers.py`.

Temporal is left out, because only its development server can be measured.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

SYSTEMS = {
    "holdfast": "Holdfast",
    "restate-javascript": "Restate, JavaScript SDK",
    "celery": "Celery on Redis (no sync)",
    "dbos": "DBOS on PostgreSQL",
}
WORKLOADS = {"checkout": "a checkout", "job": "a job with one step"}
TITLE = "CPU of server and app for one run, each system at its best load; less is better"
NAMES_WIDTH, PANEL_WIDTH, BAR_WIDTH_MAX = 192, 236, 168
TOP, ROW_HEIGHT, BAR_HEIGHT, MARGIN = 58, 24, 16, 12
OURS, OTHERS, INK = "#1f6feb", "#9aa4b1", "#1f2328"


def draw(rows: Iterable[Mapping[str, Any]]) -> str:
    cpu_ms = {(row["workload"], row["system"]): row["cpu_us"] / 1e3 for row in rows}
    width, height = NAMES_WIDTH + PANEL_WIDTH * len(WORKLOADS), TOP + ROW_HEIGHT * len(SYSTEMS) + MARGIN // 2
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        f' font-family="Helvetica, Arial, sans-serif" font-size="13" fill="{INK}">',
        f'<rect width="{width}" height="{height}" rx="6" fill="#fff"/>',
        f'<text x="{MARGIN}" y="22" font-weight="bold">{TITLE}</text>',
        *(f'<text x="{MARGIN}" y="{_baseline(row)}">{name}</text>' for row, name in enumerate(SYSTEMS.values())),
    ]
    for column, (workload, title) in enumerate(WORKLOADS.items()):
        parts += _panel(NAMES_WIDTH + column * PANEL_WIDTH, title, {each: cpu_ms[workload, each] for each in SYSTEMS})
    return "\n".join([*parts, "</svg>", ""])


def _panel(left: int, title: str, cpu_ms: Mapping[str, float]) -> Iterator[str]:
    yield f'<text x="{left}" y="{TOP - 10}">{title}</text>'
    for row, (system, ms) in enumerate(cpu_ms.items()):
        width, colour = round(BAR_WIDTH_MAX * ms / max(cpu_ms.values())), OURS if system == "holdfast" else OTHERS
        yield f'<rect x="{left}" y="{TOP + row * ROW_HEIGHT}" width="{width}" height="{BAR_HEIGHT}" fill="{colour}"/>'
        yield f'<text x="{left + width + 6}" y="{_baseline(row)}">{rounded(ms)} ms</text>'


def _baseline(row: int) -> int:
    return TOP + row * ROW_HEIGHT + BAR_HEIGHT - 3


def rounded(value: float) -> str:
    """Format a figure with at least two significant digits, down to 0.1."""
    return f"{value:,.{(value < 10) + (value < 1)}f}"
