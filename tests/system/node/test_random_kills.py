"""The node and the app are killed at random moments. Nothing acknowledged is lost, and no effect is duplicated."""

from __future__ import annotations

import os
import random
import time
from collections import Counter
from pathlib import Path

import pytest

from examples.podcast.outside import Ledger
from tests.system.cluster.clients import Clients
from tests.system.cluster.history import Kind
from tests.system.harness.site import Site

KILLS = int(os.environ.get("HOLDFAST_KILLS", "25"))
CLIENTS = 12
APP_KILLED_EVERY = 4


@pytest.mark.slow(15)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kills", [KILLS])
@pytest.mark.long
def test_nothing_is_lost_or_duplicated_when_processes_are_killed(
    running: Site, tmp_path: Path, kills: int, seed: int
) -> None:
    ledger = Ledger(tmp_path / "effects.jsonl")
    running.start_endpoint("tests.app", EFFECTS=str(ledger.path))
    with Clients(running.client(seconds=700), seed, CLIENTS) as clients:
        kill_repeatedly(running, random.Random(seed), clients, kills)
        clients.wait_for_responses(200)  # enough operations for each kind to occur
    violations = clients.violations(
        running.client(), lambda: [(str(row["key"]), str(row["take"])) for row in ledger.rows()]
    )
    done = Counter(each.kind for each in clients.history.operations)
    print(f"{kills} kills, {clients.client.retries} retried requests, operations: {dict(done)}")
    if violations:
        clients.history.save(tmp_path / "history.jsonl")
        pytest.fail("\n".join([*violations[:30], f"the history is in {tmp_path}"]))
    assert set(done) == set(Kind), done


def kill_repeatedly(site: Site, rng: random.Random, clients: Clients, kills: int) -> None:
    """Kill the node, mostly under load and sometimes during its recovery. Every few rounds, kill the app instead."""
    for number in range(kills):
        assert clients.are_running(), clients.unanswered()
        during_recovery = rng.random() < 0.2 and number > 0
        if not during_recovery:
            site.wait_until_healthy()
        time.sleep(rng.uniform(0, 0.7))
        if number % APP_KILLED_EVERY == 1:
            site.endpoints[0].kill()
            time.sleep(rng.uniform(0, 0.3))
            site.endpoints[0].start()
        else:
            site.node.kill()
            site.node.start()
    site.wait_until_healthy()
