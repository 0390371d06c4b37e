"""Draws a real trace for docs: ``python -m tests.system.tracing.picture docs/images/trace.svg``."""

from __future__ import annotations

import sys
from html import escape
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.system.harness.site import create
from tests.system.tracing.collector import Collector, ReceivedSpan, collecting
from tests.system.tracing.test_traces import QUICK, ask
from tests.waiting import eventually

WIDTH, ROW, NAMES, MARGIN, INDENT = 960, 26, 400, 16, 15
SPANS = 11
COLOURS = {"holdfast": "#3b6fd4", "shop": "#1f9d76"}
FAILED = "#c8402f"


def record(collector: Collector) -> list[ReceivedSpan]:
    with TemporaryDirectory(prefix="holdfast-trace-", ignore_cleanup_errors=True) as name:
        site = create(Path(name), "--set", "services.retry_initial_interval=30ms")
        where = {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, **QUICK}
        site.node.environment = where
        try:
            site.start_node()
            site.start_endpoint("tests.system.tracing.app", PLACE=name, OTEL_SERVICE_NAME="shop", **where)
            for _ in range(3):  # The last run is drawn, because it includes no imports.
                collector.spans.clear()
                status, _ = ask(site, "shop/checkout", 1_900)
                assert status == 200
                eventually(lambda: len(collector.spans) == SPANS, f"{SPANS} spans")
        finally:
            site.close()
    return collector.spans


def in_order(spans: list[ReceivedSpan]) -> list[tuple[int, ReceivedSpan]]:
    """Return the spans in depth-first order, each with its depth."""
    below: dict[str, list[ReceivedSpan]] = {}
    for span in sorted(spans, key=lambda span: span.start_ns):
        below.setdefault(span.parent, []).append(span)

    def walk(parent: str, depth: int) -> list[tuple[int, ReceivedSpan]]:
        return [found for span in below.get(parent, ()) for found in ((depth, span), *walk(span.id, depth + 1))]

    return walk("", 0)


def draw(spans: list[ReceivedSpan]) -> str:
    rows = in_order(spans)
    begin, end = min(span.start_ns for span in spans), max(span.end_ns for span in spans)
    scale = (WIDTH - NAMES - 2 * MARGIN - 60) / (end - begin)
    height = len(rows) * ROW + 2 * MARGIN + ROW
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="system-ui, sans-serif" '
        'font-size="13">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#ffffff" stroke="#d7dbe2"/>',
    ]
    for number, (depth, span) in enumerate(rows):
        y, x = MARGIN + number * ROW, NAMES + MARGIN + (span.start_ns - begin) * scale
        wide = max(3.0, (span.end_ns - span.start_ns) * scale)
        colour = FAILED if span.is_error else COLOURS[span.service]
        took = f"{(span.end_ns - span.start_ns) / 1e6:.1f} ms {span.words}" if span.end_ns > span.start_ns else ""
        if number % 2:
            parts.append(f'<rect x="1" y="{y}" width="{WIDTH - 2}" height="{ROW}" fill="#f5f7fa"/>')
        parts.append(f'<text x="{MARGIN + depth * INDENT}" y="{y + 17}" fill="#1c2430">{escape(span.name)}</text>')
        parts.append(f'<rect x="{x:.1f}" y="{y + 7}" width="{wide:.1f}" height="12" rx="2" fill="{colour}"/>')
        parts.append(f'<text x="{x + wide + 6:.1f}" y="{y + 17}" font-size="11" fill="#5b6675">{escape(took)}</text>')
    x, y = MARGIN, height - MARGIN
    for words, colour in (
        ("exported by the node", COLOURS["holdfast"]),
        ("by the app", COLOURS["shop"]),
        ("failed", FAILED),
    ):
        parts.append(f'<rect x="{x}" y="{y - 10}" width="12" height="12" rx="2" fill="{colour}"/>')
        parts.append(f'<text x="{x + 18}" y="{y}" fill="#5b6675">{words}</text>')
        x += 140
    return "\n".join([*parts, "</svg>"]) + "\n"


if __name__ == "__main__":
    with collecting() as collector:
        Path(sys.argv[1]).write_text(draw(record(collector)))
