"""The node that all tests of namespaces share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.shared_nodes import shared
from tests.system.namespaces.teams import Team, serving_teams


@pytest.fixture(scope="session")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Team]]:
    with serving_teams(tmp_path_factory.mktemp("teams")) as started:
        yield shared(started, started["default"].node.address, token=started["default"].tokens["root"])
