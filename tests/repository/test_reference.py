"""docs/commands.md and docs/api.md match the code. HOLDFAST_WRITE_DOCS=1 regenerates them."""

from __future__ import annotations

import os
from collections.abc import Callable

import pytest

from tests.repository.reference import api_page, cli_page
from tests.repository.sources import ROOT


@pytest.mark.parametrize(("name", "page"), [("commands.md", cli_page), ("api.md", api_page)])
def test_the_reference_is_up_to_date(name: str, page: Callable[[], str]) -> None:
    document = ROOT / "docs" / name
    if os.environ.get("HOLDFAST_WRITE_DOCS"):
        document.write_text(page())
        return
    assert document.read_text() == page(), "run this test with HOLDFAST_WRITE_DOCS=1 and look at the difference"
