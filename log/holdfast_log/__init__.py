"""The replicated log: one sequence of entries per partition, each entry durable before it is acknowledged.

Guarantees
----------
* A partition's entries are delivered to its consumer in order, without gaps, once per run of the process, and only when
  they are durable (fdatasync) on a quorum of the group's voters and on this node.
* After any crash, a delivered entry is delivered again with the same term and index, until it is trimmed.
* An unfinished write is invisible after a crash. Damage to durable data is detected and reported with file and offset;
  it is never truncated away. If other nodes hold all the data, the write-ahead log (WAL) is set aside and rebuilt from
  them.
* After a failed write or fdatasync the node acknowledges nothing more and retries nothing.
* No acknowledged entry is lost if a minority of a group's disks is lost or replaced by older copies.

Usage, in this order
--------------------
1. ``node = await LogNode.open(directory, identity=..., partitions=...)``. In a cluster also pass ``transport``, which
   already listens and knows the other nodes, and ``members``, which returns each group's initial membership. Set
   ``node.on_fatal``: when it is called, the process must exit with an error.
2. ``node.group(p).start(consumer, applied_index, snapshots)`` for each partition. The consumer receives the entries
   after that index. ``snapshots`` copies and replaces the consumer's state; without it, a member that needs trimmed
   entries cannot catch up.
3. ``await node.start()``. On return, each single-member group leads and has delivered all committed entries. Other
   groups report their leader through `on_leader` and `on_follower`.
4. ``node.group(p).propose(payload)`` on the leader. The entry counts once `on_committed` delivers it. While
   ``writable`` is False, collect new work and propose it as one payload in `on_writable`. ``confirm_read`` waits, on
   any node, until every entry acknowledged before the call is delivered.
5. ``trim(index)`` once the effects of the entries up to that index are durable elsewhere. Otherwise the disk fills.
6. ``node.open_group(p)`` hosts another group on a running node; after its `start`, the group's leader adds the node
   with `change_members`. To leave a group that has removed this node, call `ask_dismissal` until `dismissed` is true,
   then ``node.drop_group(p, done)``.
7. ``await node.close()``.

All calls and callbacks happen on the event loop's thread; only disk IO runs in worker threads.

`types` defines the entries, errors and consumer interfaces, which is all that the packages above need. Each of these
folders imports only those listed before it::

    runtime    time, threads, disk and connections, and their simulated counterparts
    raft       the consensus core of one group, without IO; start at `raft.raft`
    network    messages between nodes, and their transports
    wal        the segment files; start at `wal.wal`; `record` and `flush` define the format
    rejoin     lost and outdated disks, and removal from a group
    node       all groups of a node over one WAL; start at `node.log_node`
    public     logs for users, built as one more consumer
    simulation deterministic processes, faults and invariant checks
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
