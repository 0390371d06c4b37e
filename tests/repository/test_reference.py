"""docs/reference/commands.md and docs/reference/api.md match the code. HOLDFAST_WRITE_DOCS=1 regenerates them."""

from __future__ import annotations

import os
import re
from collections.abc import Callable

import pytest
from markdown_it import MarkdownIt

from tests.repository.documents import blocks
from tests.repository.reference import GUIDES, api_page, cli_page
from tests.repository.sources import ROOT


@pytest.mark.parametrize(("name", "page"), [("commands.md", cli_page), ("api.md", api_page)])
def test_the_reference_is_up_to_date(name: str, page: Callable[[], str]) -> None:
    document = ROOT / "docs/reference" / name
    if os.environ.get("HOLDFAST_WRITE_DOCS"):
        document.write_text(page())
        return
    assert document.read_text() == page(), "run this test with HOLDFAST_WRITE_DOCS=1 and look at the difference"


def test_the_api_reference_describes_each_type_once() -> None:
    page = api_page()
    entries = [entry.strip() for entry in re.split(r"^##+ ", page, flags=re.MULTILINE)]
    assert len(entries) == len(set(entries))
    by_name = {entry.partition("\n")[0]: entry for entry in entries}
    options = re.findall(r"\*\*(?:options|filters): (\w+)", page)
    assert {"InvocationHandle", "FoundInvocation", "Step", *options} <= by_name.keys()
    assert "AgentItem = Text | ToolStarted" in by_name["AgentItem"]


def test_a_signature_is_rendered_apart_from_its_description() -> None:
    html = MarkdownIt().render((ROOT / "docs/reference/api.md").read_text())
    signature = r"<strong><code>[^<]+</code></strong>"
    endings = re.findall(rf"<p>{signature}(?: or {signature})*(.*?)</p>", html, re.DOTALL)
    assert set(endings) == {""}


@pytest.mark.parametrize(("name", "guide"), GUIDES.items())
def test_a_linked_guide_shows_the_name(name: str, guide: str) -> None:
    assert any(name in block.text for block in blocks(ROOT / "docs" / guide))
