"""Leaders are killed while many calls wait for three places: never more than three are at work, and all are done.

A third of the calls go to a service, whose calls live where their limit is kept; a third to objects in all partitions,
whose places come and go by messages; and of the others only a step is limited.
"""

from __future__ import annotations

import http.client
import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from examples.demo.cluster import Cluster, serving
from tests.app import LIMIT
from tests.waiting import eventually

CALLS = 240
SENDERS = 30
"""Concurrent clients. A single one could be too slow to make calls queue up."""


def send(cluster: Cluster, path: str, who: str) -> None:
    """To whichever node takes it; the same again is the same call."""
    until = time.monotonic() + 60
    headers = {"content-type": "application/json", "idempotency-key": who}
    number = 0
    while True:
        connection = http.client.HTTPConnection(cluster.http[number % 3], timeout=10)
        try:
            connection.request("POST", f"/{path}/send", json.dumps(who), headers)
            if connection.getresponse().status < 300:
                return
        except (OSError, http.client.HTTPException):
            pass
        finally:
            connection.close()
        assert time.monotonic() < until, who
        number += 1


def ended(effects: Path) -> set[str]:
    lines = effects.read_text().splitlines() if effects.exists() else []
    return {line[2:] for line in lines if line.startswith("!")}


def most_at_work(effects: Path, kind: str) -> int:
    running: dict[str, int] = {}
    most = 0
    for line in effects.read_text().splitlines():
        mark, who = line[0], line[2:]
        if who.startswith(kind) and mark != "!":
            running[who] = running.get(who, 0) + (1 if mark == "+" else -1)
            most = max(most, sum(count > 0 for count in running.values()))
    return most


@pytest.mark.slow
def test_limits_hold_while_leaders_die(tmp_path: Path) -> None:
    effects = tmp_path / "effects"
    with serving("tests.app", tmp_path, EFFECTS=str(effects)) as (cluster, _):

        def send_call(number: int) -> None:
            kind, path = (("w", "worker/do"), ("d", f"couch/{number}/work"), ("s", "worker/step"))[number % 3]
            send(cluster, path, f"{kind}{number}")

        with ThreadPoolExecutor(SENDERS) as threads:
            list(threads.map(send_call, range(CALLS)))
        for part in (4, 2):
            eventually(lambda part=part: len(ended(effects)) > CALLS // part, f"a {part}th is done", 120)
            leader = cluster.leader_of_most()
            cluster.nodes[leader].kill()
            cluster.nodes[leader].start()
            cluster.wait_until_ready([leader])
        eventually(lambda: len(ended(effects)) == CALLS, "all are done", 120)
        for kind in "wds":
            assert most_at_work(effects, kind) == LIMIT, kind
