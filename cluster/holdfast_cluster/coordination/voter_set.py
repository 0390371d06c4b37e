"""Who votes on the rows at present, and this node's vote among them.

The voters never change: their last change names others, who begin anew with the rows as they are then, as the next
generation. That takes no change of members in pysyncobj, and what befell the old ones does not concern the new. The
file ``current`` holds what a generation began with; it is written before the node votes in it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import msgspec

from holdfast_cluster.coordination.member import RESTART_SECONDS, MemberThread, Report
from holdfast_cluster.coordination.message import BadMessage, seal, unseal
from holdfast_cluster.coordination.metadata import ClusterView, Rows, from_rows, to_rows
from holdfast_log.runtime.files import Disk, read_file, write_file

logger = logging.getLogger(__name__)

UNKNOWN = -1
"""Generation of a node that has not heard of any voters yet."""


class VoterSet:
    def __init__(
        self, name: str, founders: Iterable[str], disk: Disk, directory: str, on_report: Callable[[int, Report], None]
    ) -> None:
        """``founders`` vote first; empty for a node that came later. ``on_report`` is told the generation, too. Reads a
        small file."""
        self.voters = frozenset(founders)
        self.generation = 0 if self.voters else UNKNOWN
        self.member: MemberThread | None = None
        """While this node votes."""
        self.known = ClusterView()
        """What new voters begin with."""
        self._name = name
        self._disk = disk
        self._directory = directory
        self._on_report = on_report
        self._connected: frozenset[str] = frozenset()
        self._change: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        disk.make_directory(directory)
        if "current" in disk.list_directory(directory):
            self._read()

    def _read(self) -> None:
        path = f"{self._directory}/current"
        try:
            view = from_rows(msgspec.msgpack.decode(unseal(read_file(self._disk, path)), type=Rows))
        except (BadMessage, msgspec.DecodeError) as error:
            logger.error("%s can't be used, the node learns the cluster's rows from others: %s", path, error)
            return
        self.voters, self.generation, self.known = frozenset(view.voters), view.generation, view

    def start(self) -> None:
        if self._name in self.voters:
            self.member = MemberThread(
                self._name,
                self.voters,
                self._disk,
                f"{self._directory}/{self.generation}",
                partial(self._on_report, self.generation),
                generation=self.generation,
            )
            self.member.set_connected(self.voters & self._connected)

    def set_connected(self, nodes: Iterable[str]) -> None:
        self._connected = frozenset(nodes)
        if self.member is not None:
            self.member.set_connected(self.voters & self._connected)

    def follow(self, view: ClusterView) -> bool:
        """Whether others vote now."""
        if not view.founded or view.generation <= self.generation:
            return False
        old, self.member = self.member, None
        self.voters, self.generation, self.known = frozenset(view.voters), view.generation, view
        self._change = asyncio.create_task(self._hand_over(old, view, self._change))
        return True

    async def _hand_over(self, old: MemberThread | None, view: ClusterView, before: asyncio.Task[None] | None) -> None:
        if before is not None:
            await asyncio.wait((before,))
        if old is not None:
            await old.close()
        while not await self._remember(view):
            with suppress(TimeoutError):
                async with asyncio.timeout(RESTART_SECONDS):
                    await self._closing.wait()
            if self._closing.is_set() or view.generation != self.generation:
                return
        if view.generation == self.generation:
            logger.info("the cluster is coordinated among %s now", ", ".join(view.voters))
            self.start()

    async def _remember(self, view: ClusterView) -> bool:
        """False: the disk does not take it, perhaps as it is full."""
        data = seal(msgspec.msgpack.encode(to_rows(view)))
        try:
            await asyncio.to_thread(write_file, self._disk, f"{self._directory}/current", data)
        except OSError as error:
            logger.error("who coordinates the cluster now can't be written down, it is tried again: %s", error)
            return False
        return True

    async def close(self) -> None:
        self._closing.set()
        if self._change is not None:
            await asyncio.wait((self._change,))
        if self.member is not None:
            await self.member.close()
