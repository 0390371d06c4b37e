"""docs/reference/settings.md lists exactly the settings and limits that exist. HOLDFAST_WRITE_DOCS=1 updates it."""

from __future__ import annotations

import os
import re

import pytest

from holdfast import handler
from holdfast._calls import wire
from holdfast_cluster.core.config.config import IngressConfig
from holdfast_cluster.core.config.loading import describe
from holdfast_cluster.core.ingress import ingestion
from holdfast_partition_processor.catalog import catalog
from holdfast_partition_processor.model import frame_body
from holdfast_proto.journal.framing import FRAME_BYTES_MAX
from holdfast_proto.notation.quantity import format_size
from tests.repository.sources import ROOT

DOCUMENT = ROOT / "docs/reference/settings.md"


def settings() -> str:
    lines = ["| setting | default | allowed | meaning |", "|---|---|---|---|"]
    for key in describe():
        allowed = re.sub(r"^an? \w+ from ", "", key.allowed).replace("|", "\\|")  # A range's units show its kind.
        default = f"`{key.default}`" if key.default else ""
        lines.append(f"| `{key.name}` | {default} | {allowed} | {key.meaning} |")
    return "\n".join(lines) + "\n"


def limits() -> str:
    """Return the table of limits, after checking that the SDK and the node, which declare them separately, agree."""
    names = (
        ("key of a virtual object or workflow", wire.OBJECT_KEY_BYTES_MAX, catalog.KEY_BYTES_MAX),
        ("idempotency key", wire.IDEMPOTENCY_KEY_BYTES_MAX, catalog.IDEMPOTENCY_KEY_BYTES_MAX),
        ("name of a state value", wire.STATE_NAME_BYTES_MAX, frame_body.STATE_KEY_BYTES_MAX),
        ("name of a promise", wire.PROMISE_NAME_BYTES_MAX, frame_body.PROMISE_NAME_BYTES_MAX),
        ("name of a signal", wire.SIGNAL_NAME_BYTES_MAX, frame_body.SIGNAL_NAME_BYTES_MAX),
    )
    (longest,) = {limit for _, in_apps, on_nodes in names for limit in (in_apps, on_nodes)}
    rows = [(", ".join(what for what, _, _ in names), f"1 to {longest} bytes of UTF-8")]
    ingress = IngressConfig()
    largest, head = format_size(FRAME_BYTES_MAX), format_size(ingress.header_max_bytes)
    rows += [
        ("name of a service or handler", f"{handler.NAME_CHARACTERS_MAX} characters"),
        ("name of a producer", f"1 to {ingestion.PRODUCER_NAME_BYTES_MAX} bytes"),
        ("input, result, value of state, result of a step", f"{largest} with headers or name; see `ingress.body_max`"),
        ("HTTP headers", f"{ingress.header_count_max}; {head} with the URL; see `ingress.header_max`"),
        ("JSON", "900 levels of nesting; a deeper input may fail its invocation"),
        ("journal of an invocation", "`invoker.journal_max`; then it is paused"),
    ]  # fmt: skip
    return "\n".join(["| what | limit |", "|---|---|", *(f"| {what} | {limit} |" for what, limit in rows)]) + "\n"


@pytest.mark.parametrize("part", [settings, limits])
def test_the_documented_table_is_up_to_date(part) -> None:
    begin = f"<!-- {part.__name__}: written by tests/repository/test_settings.py -->\n"
    end = f"<!-- end of {part.__name__} -->\n"
    before, begun, rest = DOCUMENT.read_text().partition(begin)
    listed, ended, after = rest.partition(end)
    assert begun, f"{DOCUMENT} has lost the line {begin}"
    assert ended, f"{DOCUMENT} has lost the line {end}"
    if os.environ.get("HOLDFAST_WRITE_DOCS"):
        DOCUMENT.write_text(before + begin + part() + end + after)
        return
    assert listed == part(), "run this test with HOLDFAST_WRITE_DOCS=1 and look at the difference"
