"""The way of one call: docs/ARCHITECTURE.md names the files that it comes through, and a real call is held to them."""

from __future__ import annotations

import asyncio
import re
import sys
from pathlib import Path
from types import FrameType

from holdfast import Context, Endpoint, Service
from holdfast_cluster.config.loading import load
from holdfast_cluster.node.node import Node
from tests.cluster.ingress.raw_http import connect

ROOT = Path(__file__).parents[2]
STATIONS_MAX = 20
HELPERS_MAX = 52
"""Files that those call for a part of their work. A ratchet: there may be fewer."""
bench = Service("bench")


@bench.handler
async def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


def stations() -> list[str]:
    """The numbered list of the page."""
    page = (ROOT / "docs" / "ARCHITECTURE.md").read_text()
    section = page.partition("### Its files")[2].partition("\n#")[0]
    return re.findall(r"\]\(\.\./([\w/]+\.py)\)", section)


async def trace(data_dir: Path) -> list[str]:
    """The files of the node that each warm call enters, in the order in which it first does."""
    node = await Node.start(load(None, {}, {"node.data_dir": str(data_dir), "listen.port_base": 0}))
    calls: list[dict[str, None]] = []  # several, as what happens by the clock is seen too

    def note(frame: FrameType, event: str, _: object) -> None:
        path = frame.f_code.co_filename
        if (
            event == "call"
            and path.startswith(str(ROOT))
            and f"{ROOT}/sdk/" not in path
            and "/site-packages/" not in path
        ):
            calls[-1].setdefault(path.removeprefix(f"{ROOT}/"))

    try:
        async with Endpoint([bench]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            for number in range(8):
                if number > 2:
                    await asyncio.sleep(0.05)  # what earlier calls left to be done
                    calls.append({})
                    sys.setprofile(note)
                answer = await client.ask("POST", "/bench/greet", b'"Ada"', content_type="application/json")
                sys.setprofile(None)
                assert answer.body == b'"Hello Ada"'
    finally:
        sys.setprofile(None)
        await node.stop()
    always = set[str].intersection(*map(set, calls))
    return [path for path in calls[0] if path in always and not path.startswith("tests/")]


async def test_a_call_comes_through_the_files_that_the_page_names_in_their_order(tmp_path: Path) -> None:
    named = stations()
    assert 10 < len(named) <= STATIONS_MAX
    passed = await trace(tmp_path / "data")
    assert [path for path in passed if path in named] == named, passed
    helpers = [path for path in passed if path not in named]
    assert len(helpers) <= HELPERS_MAX, helpers
