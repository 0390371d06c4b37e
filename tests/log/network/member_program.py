"""One member of a replicated log as a process of its own: proposes without end while it leads, and says what it sees.

    python -m tests.log.network.member_program DIRECTORY NAME ADDRESSES OUTSTANDING PAYLOAD_BYTES

Lines on standard output: ``ready PORT``; ``leads TERM``; ``acked COUNT MILLISECONDS``, now and then; and when it is
told to stop (SIGTERM) ``ended JSON`` with what it applied and what its proposals were worth.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import uvloop

from holdfast_log import Entry, EntryKind, LogError, LogNode, LogOptions, NodeIdentity
from holdfast_log.network.transport_grpc import GrpcTransport
from holdfast_log.raft.membership import Configuration

REPORT_SECONDS = 0.01
TRIM_ENTRIES = 200_000


class Proposer:
    """A consumer that proposes one payload for each of its own that is committed."""

    def __init__(self, node: LogNode, name: str, outstanding: int, payload_bytes: int) -> None:
        self.name = name
        self.acked = 0
        self.applied = 0
        self.digest = hashlib.sha256()
        self._group = node.group(0)
        self._outstanding = outstanding
        self._filler = os.urandom(max(0, payload_bytes - 24))
        self._number = 0
        self._term = 0
        self._group.start(self, 0)

    def on_committed(self, entries: Sequence[Entry]) -> None:
        mine = 0
        for entry in entries:
            assert entry.index == self.applied + 1
            self.applied = entry.index
            self.digest.update(b"%d %d " % (entry.term, entry.index) + entry.payload[:24])
            if entry.term == self._term:
                mine += 1
        if mine and self._term:
            if entries[-1].kind is EntryKind.EMPTY:
                self._propose(self._outstanding)
            else:
                self.acked += mine
                self._propose(mine)
        if self.applied - self._group.first_index > TRIM_ENTRIES:
            self._group.trim(self.applied)

    def _propose(self, count: int) -> None:
        for _ in range(count):
            self._number += 1
            try:
                self._group.propose(b"%-24s" % f"{self.name} {self._number}".encode() + self._filler)
            except LogError:
                return

    def on_leader(self, term: int) -> None:
        self._term = term
        print("leads", term, flush=True)

    def on_follower(self, term: int, leader: str | None) -> None:
        self._term = 0

    def on_writable(self) -> None: ...


async def main(directory: str, name: str, addresses: str, outstanding: int, payload_bytes: int) -> None:
    own = dict(pair.split("=") for pair in addresses.split(","))
    transport = GrpcTransport("cluster", name)
    host, _, port = own[name].rpartition(":")
    await transport.listen(host, int(port))
    for peer, address in own.items():
        if peer != name:
            transport.connect(peer, address)
    node = await LogNode.open(
        Path(directory),
        identity=NodeIdentity("cluster", name),
        partitions=1,
        options=LogOptions(tail_entries_max=100_000),
        transport=transport,
        members=lambda group: Configuration.of(own),
    )
    node.on_fatal = lambda error: os._exit(1)
    proposer = Proposer(node, name, outstanding, payload_bytes)
    await node.start()
    print("ready", port, flush=True)
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    reported = 0
    while not stop.is_set():
        if proposer.acked != reported:
            reported = proposer.acked
            print("acked", reported, time.monotonic_ns() // 1_000_000, flush=True)
        await asyncio.sleep(REPORT_SECONDS)
    await node.close()
    cpu = time.process_time()
    ended = {"applied": proposer.applied, "acked": proposer.acked, "digest": proposer.digest.hexdigest(), "cpu": cpu}
    print("ended", json.dumps({**ended, "flushes": node.flushes}), flush=True)


if __name__ == "__main__":
    uvloop.run(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]), int(sys.argv[5])))
