"""The keyless calls of a script whose outcomes it has not received, so that its next start can continue them.

A call is *open* from before it is sent until the script gets its result or its failure. The node alone can't tell that:
an invocation may end while Ctrl-C stops the block, or before the next start has reached its call.

A call is *given up* if the script has handled its timeout. The next start continues it only if work is left.

Each open call has a note. Its name holds the invocation's id, the time when the script last waited for it, and whether
it is given up. Its content is the request's `Fingerprint`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass

from holdfast._client.connection import Connection
from holdfast._client.ingress import NOT_FOUND
from holdfast._client.management import NO_JOURNAL
from holdfast._embedded.fingerprints import Fingerprint
from holdfast._embedded.notes import Notes
from holdfast.ingress_errors import IngressError
from holdfast_proto import admin_pb2 as admin
from holdfast_proto.system.wall_clock import wall_clock_ms

RECENT_MS = 3_600_000
"""A call continues one that was interrupted at most this long ago. An older one may be that of yesterday's cron job."""
RENEW_SECONDS = 60.0
"""How often a waiting script notes the time, which after a ``kill -9`` is that of the interruption."""
_GIVEN_UP = ".given-up"


@dataclass(slots=True)
class OpenCall:
    invocation_id: str
    fingerprint: Fingerprint
    waited_at_ms: int
    is_given_up: bool = False
    has_timed_out: bool = False  # in this block
    is_taken: bool = False  # by a call of this block
    ended_earlier: bool = False  # before this block; set when a call takes it

    @property
    def name(self) -> str:
        return f"{self.invocation_id}.{self.waited_at_ms}{_GIVEN_UP if self.is_given_up else ''}"

    @property
    def is_recent(self) -> bool:
        return wall_clock_ms() - self.waited_at_ms <= RECENT_MS


class OpenCalls:
    """The open calls of one folder, for one block. Use it on one event loop at a time. Its methods raise OSError."""

    def __init__(self, notes: Notes, block_began_ms: int) -> None:
        self._notes = notes
        self._block_began_ms = block_began_ms
        self._by_id: dict[str, OpenCall] = {}
        self._earlier: dict[bytes, list[OpenCall]] = {}  # Those of earlier blocks, by each key of their fingerprints.
        self._left: dict[Fingerprint, list[OpenCall]] = {}  # Those for which this block no longer waits.
        self._waits = 0
        self._order = asyncio.Lock()
        for name, note in notes.read_all().items():
            invocation_id, _, waited_at_ms = name.removesuffix(_GIVEN_UP).partition(".")
            if waited_at_ms.isdecimal():  # Finder and backup tools leave files of their own.
                fingerprint = Fingerprint.from_note(note)
                self._add_earlier(OpenCall(invocation_id, fingerprint, int(waited_at_ms), name.endswith(_GIVEN_UP)))

    def adopt(self, call: OpenCall) -> None:
        """Add a call of an earlier block, unless it is known."""
        if call.invocation_id not in self._by_id:
            self._notes.write(call.name, call.fingerprint.to_note())
            self._notes.sync(call.name)
            self._add_earlier(call)

    def _add_earlier(self, call: OpenCall) -> None:
        self._by_id[call.invocation_id] = call
        for key in call.fingerprint.keys:
            self._earlier.setdefault(key, []).append(call)

    def earlier_ids(self) -> dict[bytes, str]:
        """Return the id of an open call for each digest."""
        return {digest: call.invocation_id for call in self._by_id.values() for digest in call.fingerprint.digests}

    def give_up_timed_out(self) -> None:
        """Note that the script has handled the timeouts of this block."""
        for call in self._by_id.values():
            if call.has_timed_out and not call.is_given_up:
                self._notes.rename(call.name, call.name + _GIVEN_UP)
                call.is_given_up = True

    async def forget_old(self, connection: Connection) -> None:
        """Close the old or given-up calls that no call would continue, so that their notes don't pile up."""
        for call in list(self._by_id.values()):
            if (call.is_given_up or not call.is_recent) and not await self._needs_continuing(call, connection):
                self.close(call.invocation_id)

    async def take_earlier(self, fingerprint: Fingerprint, connection: Connection) -> OpenCall | None:
        """Return an earlier block's call that this one repeats. Each is returned once. Raises IngressError."""
        while (call := self._find_earlier(fingerprint)) is not None:
            call.is_taken = True
            try:
                if call.invocation_id in self._by_id and await self._needs_continuing(call, connection):
                    return call
            except BaseException:
                call.is_taken = False
                raise
            self.close(call.invocation_id)
        return None

    def _find_earlier(self, fingerprint: Fingerprint) -> OpenCall | None:
        similar = (call for key in fingerprint.keys for call in reversed(self._earlier.get(key, ())))
        return next((call for call in similar if not call.is_taken and fingerprint.repeats(call.fingerprint)), None)

    async def _needs_continuing(self, call: OpenCall, connection: Connection) -> bool:
        request = admin.GetInvocationRequest(id=call.invocation_id, journal_from=NO_JOURNAL)
        try:
            detail: admin.InvocationDetail = await connection.administer("GetInvocation", request, safe_to_repeat=True)
        except IngressError as error:
            if error.code != NOT_FOUND:
                raise
            return False  # It has never reached the node, or was purged.
        if detail.invocation.detailed_status in ("killed", "cancelled"):  # That is how the author asks for a new run.
            return False
        call.ended_earlier = 0 < detail.invocation.completed_at_ms < self._block_began_ms
        return not call.ended_earlier or (call.is_recent and not call.is_given_up)

    async def open(self, invocation_id: str, fingerprint: Fingerprint) -> OpenCall:
        """Note a new call durably. It replaces the equal ones that it no longer waits for, as after a timeout."""
        call = OpenCall(invocation_id, fingerprint, wall_clock_ms())
        self._notes.write(call.name, fingerprint.to_note())
        if self._waits or self._order.locked():  # Concurrent calls share the disk's flushes, and keep their order.
            syncing = asyncio.get_running_loop().run_in_executor(None, self._notes.sync, call.name)
            async with self._order:
                await syncing
        else:
            self._notes.sync(call.name)
        self._by_id[invocation_id] = call
        for replaced in self._left.pop(fingerprint, ()):
            self.close(replaced.invocation_id)
        return call

    def close(self, invocation_id: str) -> bool:
        """Forget a call, and return whether it was open."""
        if (call := self._by_id.pop(invocation_id, None)) is not None:
            self._notes.remove(call.name)
        return call is not None

    @contextmanager
    def waiting_for(self, call: OpenCall) -> Generator[None]:
        """Keep a call recent while the script waits for it."""
        timer: asyncio.TimerHandle

        def renew_periodically() -> None:
            nonlocal timer
            timer = loop.call_later(RENEW_SECONDS, renew_periodically)
            self._renew(call)

        loop = asyncio.get_running_loop()
        if call.waited_at_ms < self._block_began_ms:
            self._renew(call)
        timer = loop.call_later(RENEW_SECONDS, renew_periodically)
        self._waits += 1
        try:
            yield
        finally:
            self._waits -= 1
            timer.cancel()
            if call.invocation_id in self._by_id:
                self._renew(call)
                self._left.setdefault(call.fingerprint, []).append(call)

    def _renew(self, call: OpenCall) -> None:
        if call.invocation_id in self._by_id:
            renewed = OpenCall(call.invocation_id, call.fingerprint, wall_clock_ms())
            self._notes.rename(call.name, renewed.name)
            call.waited_at_ms, call.is_given_up = renewed.waited_at_ms, False
