"""The log: partitions, each a sequence of entries that is durable before anybody is told that it is there.

What it promises
----------------
* The entries of a partition are handed to its consumer in order, without gaps, each once per run of the process, and
  only when they are on the disk (fdatasync) of a quorum of the group's voters, and on this node's.
* What was handed over is handed over again after any crash, with the same term and index, until it was trimmed.
* Of an unfinished write nothing is seen after a crash. Damage of anything durable is found, and refused with file and
  offset; it is never cut off. Where other nodes have all of it, the journal is set aside and comes again from them.
* After a failed write or fdatasync nothing is acknowledged any more. Nothing is tried again.
* Any minority of a group's disks may be lost, or be older than they were: nothing acknowledged is lost by it.

What the caller does, in this order
-----------------------------------
1. ``node = await LogNode.open(directory, identity=..., partitions=...)``; with other nodes also ``transport``, which
   listens and was told of them, and ``members``, who is in a group at first. Set ``node.on_fatal``: when it is called,
   the process must end with an error.
2. ``node.group(p).start(consumer, applied_index, snapshots)`` for each partition: the consumer is handed what follows
   that index. ``snapshots`` copies and replaces what it has made of the entries; without it a member that lacks what is
   trimmed can't be helped.
3. ``await node.start()``: groups without other members lead, and have handed over all that was committed before. In the
   others `on_leader` and `on_follower` tell who leads.
4. ``node.group(p).propose(payload)`` at will where it leads; the entry counts when `on_committed` hands it over. Gather
   what arrives while ``writable`` is False and propose it as one payload when told `on_writable`. ``confirm_read``
   waits, on any node, until everything that was acknowledged before is handed over.
5. ``trim(index)`` when the effects of the entries up to there are durable elsewhere. Without it the disk fills.
6. ``node.open_group(p)`` hosts a further group while the node runs; after its `start` the group's leader takes the node
   in with `change_members`. When the members are others, `ask_dismissal` until `dismissed`, then
   ``node.drop_group(p, done)``.
7. ``await node.close()``.

Everything is called, and calls back, on the event loop's thread; only the disk's work is done in threads of its own.

Where to read on: `types` has the nouns and the seam to the consumer, all that those above the log need to know. Below
it are rooms, each of which imports only those before it::

    runtime    time, threads, disk and connections, and their twins for tests
    raft       the consensus core of one group, which does no IO: begin with `raft.raft`
    network    what nodes say to each other, and how it gets there
    journal    the segments on the disk: begin with `wal.wal`; `record` and `flush` draw the format
    rejoin     lost and older disks, and groups that go on without this node
    node       all groups of a node over one journal: begin with `node.log_node`
    public     logs for everybody, one more consumer
    simulation what a seed needs to replay the life of a cluster
"""

from holdfast_log.node.log_node import LogNode
from holdfast_log.node.options import LogOptions
from holdfast_log.node.replica import Replica
from holdfast_log.types import (
    PAYLOAD_BYTES_MAX,
    DirectoryInUse,
    Entry,
    EntryKind,
    FormatTooNew,
    LogBehind,
    LogClosed,
    LogConsumer,
    LogError,
    LogFull,
    NotLeader,
    Overloaded,
    PartitionLog,
    PayloadTooLarge,
    Trimmed,
    WalCorrupted,
    WrongDirectory,
)
from holdfast_log.wal.identity import NodeIdentity
from holdfast_log.wal.wal import Wal

__all__ = [
    "PAYLOAD_BYTES_MAX",
    "DirectoryInUse",
    "Entry",
    "EntryKind",
    "FormatTooNew",
    "LogBehind",
    "LogClosed",
    "LogConsumer",
    "LogError",
    "LogFull",
    "LogNode",
    "LogOptions",
    "NodeIdentity",
    "NotLeader",
    "Overloaded",
    "PartitionLog",
    "PayloadTooLarge",
    "Replica",
    "Trimmed",
    "Wal",
    "WalCorrupted",
    "WrongDirectory",
]
