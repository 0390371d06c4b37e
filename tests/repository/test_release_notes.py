"""The changelog and the upgrade notes describe the current version."""

from __future__ import annotations

import re

import pytest

from holdfast_proto.version import VERSION
from tests.repository.sources import ROOT

RELEASE = re.compile(r"\d+\.\d+\.\d+")


def test_the_changelog_begins_with_the_current_version() -> None:
    heading, _, text = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].partition("\n")
    assert heading == VERSION
    assert "](docs/operations/upgrading.md" in text


@pytest.mark.parametrize("page", ["operations/upgrading.md", "reference/upgrading-older.md"])
def test_the_upgrade_notes_lead_to_the_current_version(page: str) -> None:
    first_paragraph = (ROOT / "docs" / page).read_text().split("\n\n")[1]
    assert RELEASE.findall(first_paragraph)[0] == VERSION
