"""Checks statements of the manual that no example runs."""

from __future__ import annotations

import re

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
