"""A strict callee on an earlier SDK accepts a model with unset fields, and knows those fields if its SDK can."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast import SyncClient
from tests.system.harness import site as sites
from tests.system.harness.releases import FIFTH, FOURTH, environment_of
from tests.system.upgrades.strict_app import Patch, set_fields


@pytest.mark.slow
@pytest.mark.needs("git history")
@pytest.mark.parametrize(("commit", "fields"), [(FOURTH, ["email", "is_active"]), (FIFTH, ["email"])])
def test_a_partial_update_arrives(commit: str, fields: list[str], tmp_path: Path) -> None:
    with sites.create(tmp_path) as site, SyncClient(f"127.0.0.1:{site.port + 1}") as client:
        site.start_node()
        site.start_endpoint("tests.system.upgrades.strict_app", **environment_of(commit, tmp_path))
        assert client.call(set_fields, Patch(email="ada@example.org")) == fields
