"""The current voters of the coordination group, and this node's membership in it.

A group's voters never change. Instead its last change names their successors, which start a new group, the next
*generation*, from the metadata at that point. This needs no membership change in pysyncobj, and failures of the old
voters don't affect the new ones. The file ``current`` holds a generation's initial metadata; it is written before the
node votes in that generation.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import msgspec

from holdfast_cluster.core.coordination.member import RESTART_SECONDS, MemberThread, Report
from holdfast_cluster.core.coordination.message import BadMessage, seal, unseal
from holdfast_cluster.core.coordination.metadata import ClusterView, Rows, from_rows, to_rows
from holdfast_log.runtime.files import Disk, read_file, write_file

logger = logging.getLogger(__name__)

UNKNOWN = -1
"""The generation of a node that knows no voters yet."""


class CoordinationGroup:
    """Tracks the current generation of voters, and runs this node's Raft member while it is one of them."""

    def __init__(
        self,
        name: str,
        founders: Iterable[str],
        disk: Disk,
        directory: str,
        on_report: Callable[[int, Report], None],
        *,
        clock_ms: Callable[[], int],
    ) -> None:
        """Read the current generation from disk.

        ``founders`` are the first voters, or empty for a node that joined later. ``on_report`` receives each report
        with its generation.
        """
        self.voters = frozenset(founders)
        self.generation = 0 if self.voters else UNKNOWN
        self.member: MemberThread | None = None
        """This node's member, while it is a voter."""
        self.known = ClusterView()
        """The metadata with which the current generation started."""
        self._name = name
        self._disk = disk
        self._directory = directory
        self._on_report = on_report
        self._clock_ms = clock_ms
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
            logger.error("%s can't be used, so the node gets the metadata from other nodes: %s", path, error)
            return
        self.voters, self.generation, self.known = frozenset(view.voters), view.generation, view

    def start(self, *, is_new: bool = False) -> None:
        if self._name in self.voters:
            self.member = MemberThread(
                self._name,
                self.voters,
                self._disk,
                f"{self._directory}/{self.generation}",
                partial(self._on_report, self.generation),
                generation=self.generation,
                is_new=is_new,
                clock_ms=self._clock_ms,
            )
            self.member.set_connected(self.voters & self._connected)

    def set_connected(self, nodes: Iterable[str]) -> None:
        self._connected = frozenset(nodes)
        if self.member is not None:
            self.member.set_connected(self.voters & self._connected)

    def follow(self, view: ClusterView) -> bool:
        """Switch to the view's generation if it is newer, and return whether it was."""
        if not view.founded or view.generation <= self.generation:
            return False
        old, self.member = self.member, None
        self.voters, self.generation, self.known = frozenset(view.voters), view.generation, view
        self._change = asyncio.create_task(self._hand_over(old, view, self._change))
        return True

    async def _hand_over(self, old: MemberThread | None, view: ClusterView, before: asyncio.Task[None] | None) -> None:
        """Stop the old member, store the new generation and start its member, after the switch ``before``."""
        if before is not None:
            await asyncio.wait((before,))
        if old is not None:
            await old.close()
        while not await self._store(view):
            with suppress(TimeoutError):
                async with asyncio.timeout(RESTART_SECONDS):
                    await self._closing.wait()
            if self._closing.is_set() or view.generation != self.generation:
                return
        if view.generation == self.generation:
            logger.info("the coordination's voters are now %s", ", ".join(view.voters))
            # A disk that still holds an earlier generation's log can't have lost a log of this generation.
            self.start(is_new=old is not None and old.has_kept_its_log)

    async def _store(self, view: ClusterView) -> bool:
        """Write the generation's initial metadata. Return False if that fails, for example on a full disk."""
        data = seal(msgspec.msgpack.encode(to_rows(view)))
        try:
            await asyncio.to_thread(write_file, self._disk, f"{self._directory}/current", data)
        except OSError as error:
            logger.error("the new coordination voters can't be stored, retrying: %s", error)
            return False
        return True

    async def close(self) -> None:
        self._closing.set()
        if self._change is not None:
            await asyncio.wait((self._change,))
        if self.member is not None:
            await self.member.close()
