"""Checks statements of the manual that no example runs."""

from __future__ import annotations

import re
from itertools import pairwise

from holdfast_cluster.admin.ui.manual import SHORT_PATH
from holdfast_cluster.core.backup.repartition import count_problem
from tests.repository.sources import ROOT


def test_the_cluster_that_the_guide_creates_can_be_repartitioned_as_the_guide_says() -> None:
    setup, _, steps = (ROOT / "docs/operations/cluster.md").read_text().partition("\n## Add partitions")
    (created,) = re.findall(r"cluster init .*--partitions (\d+)", setup)
    (wanted,) = set(re.findall(r"(?:--partitions|node\.partitions =) (\d+)", steps))
    assert count_problem(int(created), int(wanted)) == ""


def test_the_readme_warns_of_the_package_on_pypi_in_prose_before_it_installs() -> None:
    """The site does not wrap shell code, so it would cut off a comment."""
    before, _, _ = (ROOT / "README.md").read_text().partition("```sh\npip install")
    assert "PyPI is another project" in re.sub(r"```.*?```", "", before, flags=re.DOTALL).partition("\n## ")[0]


def test_the_readme_says_how_mature_holdfast_is_before_its_first_example() -> None:
    [status] = re.findall(r"Development Status :: \d - (\w+)", (ROOT / "pyproject.toml").read_text())
    assert f"is {status.lower()} software" in (ROOT / "README.md").read_text().partition("```")[0]


def test_the_readme_the_site_and_the_web_ui_show_the_same_short_path() -> None:
    in_readme = re.findall(r"^\| \d \| .*/([\w-]+)\.md\)", (ROOT / "README.md").read_text(), re.MULTILINE)
    section = (ROOT / "mkdocs.yml").read_text().partition("- The short path:")[2].partition("Optional")[0]
    assert in_readme == re.findall(r"/([\w-]+)\.md", section) == list(SHORT_PATH)


def test_each_page_of_the_short_path_leads_to_the_next() -> None:
    for name, following in pairwise(SHORT_PATH):
        [page] = (ROOT / "docs").rglob(f"{name}.md")
        assert re.search(rf"(?i)(continues?|ends) with \[[^]]+\]\([\w./]*{following}\.md\)", page.read_text()), name
