"""Sagas whose deadlines pass while nodes are dead end complete or wholly undone, as an outside ledger shows."""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from itertools import islice
from pathlib import Path
from random import Random

import pytest

from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster, Machine
from tests.system.effects import ledger
from tests.system.effects.fleet import Fleet
from tests.system.effects.storm import FINISH_SECONDS_MAX, Site, injected

NODES, CLIENTS, ORDERS_PER_KILL = 3, 24, 100
KILLS = ("killed", "all_killed", "killed", "all_killed", "killed") * 4
UNDO_OF = {"charge": "refund", "reserve": "release"}
OK, DEADLINE_PASSED = 200, 408


def fate_of(effects: list[str]) -> str:
    """Judge one order's effects, oldest first. Any of them may be repeated, and an undo may lack its step."""
    last = {what: position for position, what in enumerate(effects)}
    if "ship" in last:
        return "complete" if last.keys() == {*UNDO_OF, "ship"} else "half done"
    steps = last.keys() & UNDO_OF
    if not steps:
        return "not begun"
    return "undone" if all(last.get(UNDO_OF[each], -1) > last[each] for each in steps) else "half done"


def place_orders(cluster: Cluster, fleet: Fleet, source: Random) -> dict[str, int]:
    """Kill nodes in the middle of each wave of orders, and return the status with which each order has ended."""
    client, statuses = Client(cluster.http, deadline=float("inf")), dict[str, int]()

    def place(handler: str, order: str) -> None:
        statuses[order] = client.request("POST", f"/orders/{handler}", order, idempotency_key=order).status

    with ThreadPoolExecutor(CLIENTS) as pool, ExitStack() as stack:
        stack.callback(client.give_up)
        for wave, kill in enumerate(KILLS):
            handlers = source.choices(("place", "place_in_thread"), k=ORDERS_PER_KILL)
            calls = [pool.submit(place, handler, f"{wave}-{number}") for number, handler in enumerate(handlers)]
            ended = as_completed(calls, FINISH_SECONDS_MAX)
            for call in islice(ended, source.randint(CLIENTS, ORDERS_PER_KILL - CLIENTS)):
                call.result()
            with injected(kill, Site(cluster, lab=None), fleet, source):
                time.sleep(source.uniform(0, 3))
            for call in ended:
                call.result()
    return statuses


@pytest.mark.long
@pytest.mark.slow(180)
@pytest.mark.timeout(1_800)
def test_no_saga_is_left_half_done(tmp_path: Path, seed: int) -> None:
    print(f"the ledger and the logs are in {tmp_path}")
    source = Random(seed)
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, [Machine()] * NODES)
        stack.callback(cluster.close)
        cluster.start()
        fleet = Fleet("workers", tmp_path, source, release={}, app="tests.system.effects.orders_app")
        stack.callback(fleet.close)
        fleet.start(cluster)
        statuses = place_orders(cluster, fleet, source)
    effects = defaultdict(list)
    for event in ledger.read(fleet.ledger):
        effects[event.step].append(event.what)
    fates = {order: fate_of(effects[order]) for order in statuses}
    counts = Counter(fates.values())
    print(Counter((fate, statuses[order]) for order, fate in fates.items()))

    assert len(fates) == 2_000
    assert {order: effects[order] for order, fate in fates.items() if fate == "half done"} == {}
    assert set(statuses.values()) == {OK, DEADLINE_PASSED}
    assert [order for order, status in statuses.items() if status == OK and fates[order] != "complete"] == []
    assert counts["complete"] >= 200, "the nodes have done work between the kills"
    assert counts["undone"] >= 30, "deadlines have interrupted sagas after their first effect"


@pytest.mark.parametrize(
    ("effects", "fate"),
    [
        ("charge charge reserve ship", "complete"),
        ("charge release refund refund", "undone"),
        ("refund", "not begun"),
        ("charge", "half done"),
        ("charge reserve refund", "half done"),
        ("charge refund charge", "half done"),
        ("charge reserve ship release refund", "half done"),
        ("reserve ship", "half done"),
    ],
)
def test_the_ledger_tells_the_fates_apart(effects: str, fate: str) -> None:
    assert fate_of(effects.split()) == fate
