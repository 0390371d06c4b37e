"""Decides at which offset, and under which sequence name, reading of a Kafka partition starts.

The cluster drops a record whose offset it has already seen under the same sequence name. So a name may be reused only
while each offset still means the same record, and it must be reused then, or records are duplicated. The evidence is:

* the group's committed offset, whose metadata is the name. An operator's reset clears it; MirrorMaker copies it.
* the name itself, which contains hashes of the log that it was created for (`LogIdentity`).
* the bookmark that the cluster stores for the partition. It outlives the committed offset, which Kafka deletes together
  with the topic, or when the group has been empty for `offsets.retention.minutes`. After a restore of the
  cluster it takes precedence, since the group's offset counts records whose invocations are lost.

A truncated partition is noticed even if it has grown again, because the last record that was read is compared. If all
remaining records are newer than that one, reading continues at the oldest record.

Where the evidence does not show which records are new, the partition is blocked until an operator sets its offset.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from hashlib import sha256

import msgspec

from holdfast_proto import admin_pb2 as pb

SEQUENCE_PREFIX = "holdfast:"
_HASH_CHARACTERS = 16
_SET_OFFSETS = "stop the processes of this group and set its offsets with kafka-consumer-groups --reset-offsets"


class Relation(Enum):
    """How the log that a sequence name was created for relates to the log that is there now."""

    SAME = auto()
    RECREATED = auto()
    """The topic has another id."""
    OTHER = auto()
    """The name was copied from another Kafka cluster, topic, partition or group."""
    UNKNOWN = auto()
    """The name or the broker has no topic id."""


class LogIdentity(msgspec.Struct, frozen=True):
    """Identifies a partition, as one consumer group reads it."""

    cluster_id: str
    group: str
    topic: str
    partition: int
    topic_id: str
    """Empty if the broker does not provide it (before Kafka 2.8)."""

    def sequence(self, nonce: str) -> str:
        """Return a new sequence name for this log."""
        return SEQUENCE_PREFIX + ":".join((nonce, *self._hashes()))

    def relation(self, sequence: str) -> Relation:
        if not is_bound(sequence):
            return Relation.UNKNOWN
        (location, topic_id), (own_location, own_topic_id) = sequence.split(":")[2:], self._hashes()
        if location != own_location:
            return Relation.OTHER
        if not (topic_id and own_topic_id):
            return Relation.UNKNOWN
        return Relation.SAME if topic_id == own_topic_id else Relation.RECREATED

    def _hashes(self) -> tuple[str, str]:
        location = _hash(msgspec.json.encode([self.cluster_id, self.group, self.topic, self.partition]))
        return location, self.topic_id and _hash(self.topic_id.encode())


def is_bound(sequence: str) -> bool:
    """Return whether the name identifies its log. Releases up to format 2 wrote only the prefix and a nonce."""
    return sequence.startswith(SEQUENCE_PREFIX) and sequence.count(":") == 3


def _hash(data: bytes) -> str:
    return sha256(data).hexdigest()[:_HASH_CHARACTERS]


class PartitionLog(msgspec.Struct, frozen=True):
    """A partition as its broker describes it."""

    identity: LogIdentity
    oldest: int
    end: int
    first_record: Callable[[int], pb.KafkaRecordDigest | None]
    """Fetches the first record at or after an offset. It is slow, except at the last record of the bookmark."""
    was_truncated: Callable[[pb.KafkaBookmark], bool]
    """Asks whether the leader epoch of a bookmark's last record now ends before that record. It is slow."""


class Committed(msgspec.Struct, frozen=True):
    offset: int
    metadata: str


class Start(msgspec.Struct, frozen=True):
    offset: int
    sequence: str = ""
    """The name to continue under; empty if a new sequence starts."""
    warning: str = ""
    lost: int = 0
    """Number of unread offsets before `offset` that Kafka has deleted."""


class Blocked(msgspec.Struct, frozen=True):
    reason: str
    diverged_at: Committed | None = None
    """The offset to mark as diverged, so that the partition stays blocked when its log has grown past that offset."""


def choose_start(
    log: PartitionLog, committed: Committed | None, bookmark: pb.KafkaBookmark | None, *, from_oldest: bool
) -> Start | Blocked:
    """Return where reading starts. ``from_oldest`` is the subscription's auto.offset.reset."""
    if committed is not None and bookmark is not None and _is_ahead_of_restore(log, committed, bookmark):
        start = _from_committed(log, Committed(bookmark.offset, committed.metadata), bookmark)
        if isinstance(start, Blocked) or start.warning:
            return start
        warning = f"the cluster was restored, so the records up to offset {committed.offset} are sent again"
        return msgspec.structs.replace(start, warning=warning)
    if committed is not None:
        return _from_committed(log, committed, bookmark or pb.KafkaBookmark())
    if bookmark is None:
        # A subscription that skips old records has a bookmark for each partition that existed when it began.
        return Start(log.oldest)
    return _from_bookmark(log, bookmark, from_oldest)


def _is_ahead_of_restore(log: PartitionLog, committed: Committed, bookmark: pb.KafkaBookmark) -> bool:
    """Return whether a reader has committed records that a restore may have lost. An operator's offset has no name."""
    if not bookmark.restored or committed.offset <= bookmark.offset:
        return False
    if bookmark.initial:  # Reading began after the restored time, under the name that the group has.
        relations = {log.identity.relation(name) for name in (bookmark.sequence, committed.metadata)}
        return committed.metadata.startswith(SEQUENCE_PREFIX) and relations <= {Relation.SAME, Relation.UNKNOWN}
    return committed.metadata == bookmark.sequence and committed.metadata.startswith(SEQUENCE_PREFIX)


def _from_bookmark(log: PartitionLog, bookmark: pb.KafkaBookmark, from_oldest: bool) -> Start | Blocked:
    """Choose the start of a partition for which the group has no offset."""
    relation = log.identity.relation(bookmark.sequence)
    if relation is Relation.RECREATED:
        return Start(log.oldest, warning="the topic was deleted and re-created")
    if bookmark.initial and relation is not Relation.OTHER and bookmark.offset <= log.end:
        return _within_retention(log, Start(bookmark.offset))
    if relation is Relation.SAME or _has_last_record(log, bookmark):
        start = _from_committed(log, Committed(bookmark.offset, bookmark.sequence), bookmark)
        if isinstance(start, Blocked) or start.warning:
            return start
        return msgspec.structs.replace(start, warning="Kafka has no offset for the group, so its bookmark is used")
    if relation is Relation.UNKNOWN:
        return Start(log.oldest, warning="the group's offset is gone, so the topic is assumed to have been re-created")
    has_read_nothing = bookmark.initial or not bookmark.offset  # Otherwise the old records may be copies.
    if (from_oldest and has_read_nothing) or _has_only_new_records(log, bookmark):
        return Start(log.oldest, warning="the Kafka cluster has changed, and the group has no offset in the new one")
    return Blocked(f"the Kafka cluster has changed, and the group has no offset in the new one: {_SET_OFFSETS}")


def _from_committed(log: PartitionLog, committed: Committed, bookmark: pb.KafkaBookmark) -> Start | Blocked:
    offset, named = committed.offset, committed.metadata.startswith(SEQUENCE_PREFIX)
    relation = log.identity.relation(committed.metadata)
    # Without a name, only the same offset shows that an operator has not set it again.
    own = bookmark.sequence == committed.metadata and (named or bookmark.offset == offset)
    rewound = own and offset < bookmark.offset and not bookmark.diverged
    if relation is Relation.RECREATED and not rewound:
        return Start(log.oldest, warning="the topic was deleted and re-created")
    replaced = own and _was_replaced(log, bookmark, rewound)
    if offset > log.end or (replaced and not rewound):
        problem = f"the log no longer has the records that were read up to offset {offset}"
        if _has_only_new_records(log, bookmark):
            return Start(log.oldest, warning=f"{problem}, and contains only new ones")
        return Blocked(f"{problem}, so it is not known which of its records are new: {_SET_OFFSETS}", committed)
    if not named:
        return _within_retention(log, Start(offset))
    if replaced or relation in (Relation.OTHER, Relation.RECREATED):
        warning = (
            "the group's offset was mirrored, copied or restored from another log; records after it that were already "
            "read there start a second invocation"
        )
        return _within_retention(log, Start(offset, warning=warning))
    warning = f"the records from offset {offset} to {bookmark.offset} already have invocations" if rewound else ""
    return _within_retention(log, Start(offset, committed.metadata, warning), bookmark.offset if own else offset)


def _within_retention(log: PartitionLog, start: Start, read_to: int = 0) -> Start:
    """Move the start up to the oldest record. The records before ``read_to`` have invocations, so they are not lost."""
    if start.offset >= log.oldest:
        return start
    return msgspec.structs.replace(start, offset=log.oldest, lost=max(log.oldest - max(start.offset, read_to), 0))


def _was_replaced(log: PartitionLog, bookmark: pb.KafkaBookmark, rewound: bool) -> bool:
    """Return whether offsets that were read may now hold other records."""
    is_shorter = log.end < bookmark.offset or (bookmark.HasField("last") and log.end <= bookmark.last.offset)
    relation = log.identity.relation(bookmark.sequence)
    if relation is Relation.OTHER and not (rewound or bookmark.diverged or is_shorter):
        return False  # A mirror has its records at other offsets.
    found = _has_last_record(log, bookmark)  # Nothing else shows a log that was truncated and has grown again.
    if found is not None:
        return not found
    can_ask = relation is Relation.SAME and bookmark.HasField("leader_epoch") and bookmark.last.offset >= log.oldest
    if can_ask and log.was_truncated(bookmark):
        return True
    return is_shorter or (bookmark.diverged and bookmark.offset > log.oldest)


def _has_last_record(log: PartitionLog, bookmark: pb.KafkaBookmark) -> bool | None:
    """Return whether the last record read is still at its offset; None if retention or compaction hides the answer."""
    if not bookmark.HasField("last") or bookmark.last.offset < log.oldest:
        return None
    if bookmark.last.offset >= log.end:
        return False
    record = log.first_record(bookmark.last.offset)
    if record is None or record.offset != bookmark.last.offset:
        return None
    return record == bookmark.last


def _has_only_new_records(log: PartitionLog, bookmark: pb.KafkaBookmark) -> bool:
    """Return whether the log is empty, or begins with a record that was written after the last one read."""
    if log.oldest == log.end:
        return True
    record = log.first_record(log.oldest) if bookmark.HasField("last") else None
    return record is not None and record.timestamp_ms > bookmark.last.timestamp_ms > 0
