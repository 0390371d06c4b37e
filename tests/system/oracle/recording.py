"""Runs the random programs of `tests.programs` on a node and an app of one release, and reads back what they stored."""

from __future__ import annotations

import asyncio
import itertools
import json
import urllib.error
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from holdfast import Client
from tests.programs.engine_run import attempt
from tests.programs.interpreter import Command, layers
from tests.programs.model import ProgramGenerator
from tests.system.harness.site import Site, create

TABLES = (
    "sys_invocation", "sys_invocation_status", "sys_invocation_state", "sys_journal", "sys_journal_events",
    "sys_attributes", "sys_logs", "state", "sys_promise", "sys_keyed_service_status", "sys_locks", "sys_inbox",
    "sys_service",
)  # fmt: skip
SHARED_KEYS = 8
"""Number of objects that the programs are sent to, so that calls queue up."""
SECONDS_MAX = 100.0
Row = dict[str, Any]


@dataclass(frozen=True)
class Recording:
    results: list[Any]
    tables: dict[str, list[Row]]


class RepeatableGenerator(ProgramGenerator):
    """Draws programs whose stored values don't depend on timing: no two callers race for an object."""

    uses_events = False  # The previous release has none.

    def __init__(self, rng: Random, prefix: str) -> None:
        super().__init__(rng, keys=0)
        self._unused_keys = (f"{prefix}-{number}" for number in itertools.count())

    def key(self) -> str:
        return next(self._unused_keys)

    def _part(self, layer: int) -> Command:
        match super()._part(layer):
            case ["restart", lazily, key, [["together", *parts]], share]:
                return ["restart", lazily, key, parts, share]  # a race would decide which steps the restart keeps
            case part:
                return part

    def _leaf(self, name: str) -> Command:
        return super()._leaf("step" if name == "tree" else name)  # the branches of a tree race on purpose


def record(directory: Path, release: Mapping[str, str], seeds: range, programs: int, *options: str) -> Recording:
    """``release`` is the environment of the node and the app, ``options`` are those of the node."""
    directory.mkdir(parents=True)
    site = create(directory, *options)
    try:
        site.node.environment = release
        site.start_node()
        site.start_endpoint("tests.programs.interpreter", ADMIN=f"127.0.0.1:{site.port + 1}", SECOND="0.005", **release)
        results = asyncio.run(_run(site, seeds, programs))
        return Recording(results, {table: _query(site, f"SELECT * FROM {table}") for table in TABLES})
    finally:
        site.close()


async def _run(site: Site, seeds: range, programs: int) -> list[Any]:
    results = []
    async with Client(f"127.0.0.1:{site.port + 1}", timeout=SECONDS_MAX) as client:
        for seed in seeds:
            rng, handles = Random(seed), []
            generator = RepeatableGenerator(rng, f"s{seed}")
            for _ in range(programs):  # one after the other, which fixes their order in each object's queue
                handler = layers[0].program(rng.random() < 0.3, f"s{seed}-shared{rng.randrange(SHARED_KEYS)}")
                handles.append(await client.send(handler, generator.program()))
            results += await asyncio.gather(*map(attempt, handles))
    unfinished = "SELECT id FROM sys_invocation WHERE status <> 'completed'"
    async with asyncio.timeout(SECONDS_MAX):
        # Twice, because a message between two partitions is in neither's rows for a moment.
        for _ in range(2):
            await asyncio.sleep(0.2)
            while await asyncio.to_thread(_query, site, unfinished):  # noqa: ASYNC110
                await asyncio.sleep(0.2)
    return results


def _query(site: Site, query: str) -> list[Row]:
    headers = {"content-type": "application/json", "accept": "application/json"}
    url = f"http://127.0.0.1:{site.port + 2}/query"
    request = urllib.request.Request(url, json.dumps({"query": query}).encode(), headers)
    try:
        with urllib.request.urlopen(request, timeout=SECONDS_MAX) as response:
            return json.load(response)["rows"]
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{query} was refused: {error.read().decode()}") from error
