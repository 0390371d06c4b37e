"""Which nodes turn clients away when connections break: real routers and links in memory, observed at given times."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from itertools import combinations
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast_cluster.core.coordination.metadata import Addresses, ClusterView, NodeRow
from holdfast_cluster.core.placement.contact_watch import ContactWatch, present_contacts
from holdfast_cluster.core.placement.contacts import Contacts
from holdfast_cluster.core.routing.links import Links
from holdfast_cluster.core.routing.remote_node import RemoteNodes
from holdfast_cluster.core.routing.router import Router
from holdfast_log.network.transport_memory import MemoryNetwork
from holdfast_log.runtime.scheduler import LoopScheduler
from holdfast_log.types import PROCESS_SEPARATOR, server_of

WITH_PROCESSES = [name for server in "abc" for name in (server, f"{server}{PROCESS_SEPARATOR}1")]


class Nodes:
    def __init__(self, names: Sequence[str]) -> None:
        self.now = 0.0
        self.starts: Counter[str] = Counter()
        self.network = MemoryNetwork(LoopScheduler())
        self.routers = {name: Router(0, alone=False) for name in names}
        self.links = {name: Links(self.network.transport("c", name), name) for name in names}
        self._raft: Counter[frozenset[str]] = Counter()
        self._watches = []
        metadata: Any = SimpleNamespace(view=ClusterView(nodes={name: NodeRow(name, Addresses("")) for name in names}))
        for name, links in self.links.items():
            RemoteNodes(links, self.routers[name], lambda: "")
            for other in set(names) - {name}:
                links.connect(other, other)
            links.start(b"disk")
            log: Any = SimpleNamespace(connections=partial(self._connections, name))
            self._watches.append(
                ContactWatch(Contacts(), partial(present_contacts, log, links), metadata, self.routers[name])
            )

    def _connections(self, node: str) -> dict[str, tuple[bytes, int]]:
        return {name: (bytes(self.starts[name]), self._raft[frozenset((node, name))]) for name in self.links}

    async def unready_after(self, seconds: float) -> set[str]:
        self.now += seconds
        for _ in range(2):  # The second time, each node knows the others' verdicts.
            for _ in range(20):
                await asyncio.sleep(0)
            for watch in self._watches:
                watch.check(self.now)
        return {name for name, router in self.routers.items() if not router.wants_clients}

    async def flap(self, servers: str, times: int, *, every: float = 2, connection: str = "link") -> set[str]:
        """Break and reopen the connections of these servers to all others. Return the nodes that are then not ready."""
        for _ in range(times):
            await self.unready_after(every)
            for pair in combinations(self.links, 2):
                if len(ends := set(map(server_of, pair))) == 2 and ends & set(servers):
                    if connection == "link":
                        self.network.disconnect(*pair)
                        self.network.reconnect(*pair)
                    else:
                        self._raft[frozenset(pair)] += 1
            await self.unready_after(0)
        return await self.unready_after(0)


Start = Callable[[Sequence[str]], Nodes]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    started: list[Nodes] = []

    def make(names: Sequence[str]) -> Nodes:
        started.append(Nodes(names))
        return started[0]

    yield make
    for links in started[0].links.values():
        await links.close()


@pytest.mark.parametrize("connection", ["link", "raft"])
@pytest.mark.parametrize(("names", "sick"), [("abc", "c"), ("abcde", "de"), (WITH_PROCESSES, "c")])
async def test_only_the_flapping_nodes_are_unready_until_the_repair(
    start: Start, names: Sequence[str], sick: str, connection: str
) -> None:
    nodes, expected = start(names), {name for name in names if server_of(name) in sick}
    assert await nodes.flap(sick, 2, connection=connection) == set()
    assert await nodes.flap(sick, 1, connection=connection) == expected
    assert await nodes.unready_after(9) == expected
    assert await nodes.unready_after(2) == set()


@pytest.mark.parametrize("names", ["ab", "abc", WITH_PROCESSES])
async def test_all_stay_ready_if_all_flap(start: Start, names: Sequence[str]) -> None:
    assert await start(names).flap("abc", 5) == set()


async def test_rare_breaks_are_no_flapping(start: Start) -> None:
    assert await start("abc").flap("c", 5, every=31) == set()


async def test_a_node_stays_ready_while_the_others_restart_again_and_again(start: Start) -> None:
    nodes = start("abc")
    for name in "bc" * 4:
        await nodes.flap(name, 1)
        nodes.starts[name] += 1
        assert not nodes.routers["a"].is_flapping
