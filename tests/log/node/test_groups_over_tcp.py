"""A group moves to another set of nodes over real connections and disks, under write load."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from holdfast_log import LogError, LogNode, LogOptions, NodeIdentity
from holdfast_log.network.transport_tcp import TcpTransport
from holdfast_log.node.replica import Replica
from holdfast_log.raft.membership import Configuration
from tests.log.support import RecordingConsumer

FOUNDERS = Configuration.of("abc")


class Site:
    def __init__(self, directory: Path) -> None:
        self.nodes: dict[str, LogNode] = {}
        self.consumers: dict[str, RecordingConsumer] = {}
        self.acknowledged: list[bytes] = []
        self._directory = directory
        self._transports: dict[str, TcpTransport] = {}

    async def start(self, *names: str) -> None:
        for name in names:
            transport = TcpTransport("c", name)
            await transport.listen("127.0.0.1")
            for other, known in self._transports.items():
                known.connect(name, transport.address)
                transport.connect(other, known.address)
            self._transports[name] = transport
        for name in names:
            node = self.nodes[name] = await LogNode.open(
                self._directory / name,
                identity=NodeIdentity("c", name),
                partitions=1,
                options=LogOptions(segment_bytes=1 << 20),
                transport=self._transports[name],
                members=lambda group: FOUNDERS,
            )
            if 0 not in node.hosted:
                node.open_group(0)
            self.consumers[name] = RecordingConsumer()
            node.group(0).start(self.consumers[name], 0)
            await node.start()

    def leader(self) -> str | None:
        leading = [
            (node.group(0).term, name) for name, node in self.nodes.items() if node.hosted and node.group(0).raft.serves
        ]
        return max(leading)[1] if leading else None

    async def write(self) -> None:
        """Propose entries one at a time until cancelled."""
        number = 0
        while True:
            leader = self.leader()
            payload = b"%d" % number
            if leader is not None:
                with suppress(LogError):
                    group = self.nodes[leader].group(0)
                    if await self._is_there(group, *group.propose(payload)):
                        self.acknowledged.append(payload)
                    number += 1
            await asyncio.sleep(0.001)

    async def _is_there(self, group: Replica, term: int, index: int) -> bool:
        entries = self.consumers[group.raft.node].entries
        while len(entries) < index:
            if group.term != term or group.left:
                return False
            await asyncio.sleep(0.001)
        return entries[index - 1].term == term

    async def change(self, voters: str, learners: str = "") -> None:
        wanted = Configuration.of(voters, learners)
        while True:
            leader = self.leader()
            if leader is not None:
                group = self.nodes[leader].group(0)
                if group.settled_members == wanted:
                    return
                with suppress(LogError):
                    group.change_members(voters, learners)
            await asyncio.sleep(0.05)

    async def leave(self, name: str) -> None:
        group = self.nodes[name].group(0)
        while not group.dismissed:
            group.ask_dismissal()
            await asyncio.sleep(0.05)
        dropped = asyncio.Event()
        self.nodes[name].drop_group(0, dropped.set)
        await dropped.wait()


async def test_a_group_moves_to_other_nodes_under_load(tmp_path: Path) -> None:
    site = Site(tmp_path)
    await site.start("a", "b", "c")
    writing = asyncio.create_task(site.write())
    await site.start("d")
    await site.change("abc", "d")
    await site.change("bcd")
    await site.leave("a")
    before = len(site.acknowledged)
    while len(site.acknowledged) < before + 100 and not writing.done():  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0.01)
    writing.cancel()
    await asyncio.wait([writing])
    assert writing.cancelled(), writing.exception()
    last = max(node.group(0).commit_index for node in site.nodes.values() if node.hosted)
    while any(len(site.consumers[name].entries) < last for name in "bcd"):  # noqa: ASYNC110 - there is no event for it
        await asyncio.sleep(0.01)
    assert site.nodes["a"].hosted == []
    for name in "bcd":
        payloads = site.consumers[name].payloads
        assert [payload for payload in payloads if payload in set(site.acknowledged)] == site.acknowledged
    for node in site.nodes.values():
        await node.close()
