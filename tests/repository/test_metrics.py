"""docs/metrics.md lists exactly the metrics that exist. HOLDFAST_WRITE_DOCS=1 writes the table anew."""

from __future__ import annotations

import os
import re

from holdfast_cluster.metrics.catalog import METRICS, SOURCE_METRICS
from holdfast_cluster.metrics.metrics import page
from tests.repository.sources import ROOT

DOCUMENT = ROOT / "docs" / "metrics.md"
BEGIN = "<!-- metrics: written by tests/repository/test_metrics.py -->\n"
END = "<!-- end of metrics -->\n"


def of_the_process() -> list[tuple[str, str, str]]:
    """Name, kind and meaning of what prometheus_client itself adds."""
    text = page([]).decode()
    meanings = dict(re.findall(r"^# HELP (\S+) (.*)$", text, re.MULTILINE))
    return [(name, kind, meanings[name]) for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE)]


def table() -> str:
    lines = ["| metric | kind | labels | meaning |", "|---|---|---|---|"]
    for metric in (*METRICS, *SOURCE_METRICS):
        labels = ", ".join(metric.labels)
        lines.append(f"| `{metric.name}` | {metric.kind.value} | {labels} | {metric.meaning} |")
    lines += [f"| `{name}` | {kind} | | {meaning} |" for name, kind, meaning in of_the_process()]
    return "\n".join(lines) + "\n"


def test_the_documented_metrics_are_those_that_exist() -> None:
    before, begin, rest = DOCUMENT.read_text().partition(BEGIN)
    listed, end, after = rest.partition(END)
    assert begin, f"{DOCUMENT} has lost the line {BEGIN}"
    assert end, f"{DOCUMENT} has lost the line {END}"
    if os.environ.get("HOLDFAST_WRITE_DOCS"):
        DOCUMENT.write_text(before + BEGIN + table() + END + after)
        return
    assert listed == table(), "run this test with HOLDFAST_WRITE_DOCS=1 and look at the difference"
