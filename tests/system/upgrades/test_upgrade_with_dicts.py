"""An invocation whose dicts the SDK of 0.4 has recorded sorted finishes with this SDK."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast import SyncClient
from tests.system.harness import site as sites
from tests.system.harness.releases import FOURTH, environment_of
from tests.waiting import eventually

SORTED, AS_BUILT = ["acorn", "medley", "zenith"], ["zenith", "medley", "acorn"]


@pytest.mark.slow
def test_recorded_values_stay_sorted_and_new_ones_keep_their_order(tmp_path: Path) -> None:
    notes, previous = tmp_path / "notes", environment_of(FOURTH, tmp_path)
    notes.touch()
    with sites.create(tmp_path) as site, SyncClient(f"127.0.0.1:{site.port + 1}") as client:
        site.start_node()
        app = site.start_endpoint("tests.system.upgrades.unsorted_app", NOTES=str(notes), **previous)
        old = site.send("/auction/old/run", None)
        eventually(lambda: "zenith" in notes.read_text(), "it waits")

        app.stop()
        app.environment = {name: value for name, value in app.environment.items() if name not in previous}
        app.start()
        client.signal(old, "go", "on")
        assert site.result(old) == {"call": SORTED, "state": SORTED, "step": SORTED, "later step": AS_BUILT}
        assert notes.read_text().split() == SORTED

        new = site.send("/auction/new/run", None)
        client.signal(new, "go", "on")
        assert site.result(new) == dict.fromkeys(["call", "state", "step", "later step"], AS_BUILT)
