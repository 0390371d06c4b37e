"""Creates the write-ahead log of a new data directory offline, for groups that continue from existing state.

A restore and a recovery both have tables but no usable log. They write a WAL in which each group starts after the last
entry that its tables have applied, with a membership of their choice.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from holdfast_log.raft.membership import Configuration, encode_configuration
from holdfast_log.record import NO_PARTITION, Record, RecordKind
from holdfast_log.runtime.files import Disk
from holdfast_log.types import Entry, EntryKind, WrongDirectory
from holdfast_log.wal.identity import NodeIdentity, claim_directory, mark_grown
from holdfast_log.wal.wal import SEGMENT_BYTES, Wal


class NewWal:
    """Writes ``identity.json`` and ``journal/`` into a directory that has neither. The caller holds its lock.

    All methods block, and raise OSError. The directory is usable only after `finish`.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        identity: NodeIdentity,
        *,
        partitions: int,
        voters: Iterable[str],
        term: int,
        segment_bytes: int = SEGMENT_BYTES,
    ) -> None:
        """Every group gets ``voters`` as its members and starts in ``term``. Raises WrongDirectory.

        With several voters, each must be given identical state. It is simpler to name only this node: the cluster then
        adds the other nodes, which start on empty directories.
        """
        if existing := {"identity.json", "journal"} & set(disk.list_directory(directory)):
            raise WrongDirectory(f"{directory} already contains {' and '.join(sorted(existing))}")
        assert term > 0
        self._membership = encode_configuration(Configuration.of(voters))
        self._term = term
        claim_directory(disk, directory, identity, partitions)
        mark_grown(disk, directory, identity, partitions)  # The node may start alone, or as one of several founders.
        self._wal = Wal.open(f"{directory}/journal", disk=disk, identity=identity, segment_bytes=segment_bytes)

    def start_group(self, group: int, applied_index: int) -> None:
        """Create a group whose log starts after ``applied_index``."""
        term_of_last = self._term if applied_index else 0
        self._wal.write(
            [
                Record(group, RecordKind.SNAPSHOT, term_of_last, applied_index, self._membership),
                Record(group, RecordKind.HARD_STATE, self._term, applied_index),
            ]
        )

    def append(self, group: int, entries: Sequence[Entry]) -> None:
        """Append committed entries, as a public log needs them. Changes of the old membership become empty entries."""
        if not entries:
            return
        records = [
            Record(group, RecordKind.NORMAL, self._term, entry.index, entry.payload)
            if entry.kind is EntryKind.NORMAL
            else Record(group, RecordKind.EMPTY, self._term, entry.index)
            for entry in entries
        ]
        self._wal.write([*records, Record(group, RecordKind.HARD_STATE, self._term, entries[-1].index)])

    def finish(self) -> None:
        """Mark everything written as durable."""
        self._wal.write([Record(NO_PARTITION, RecordKind.CLOSED, 0, 0)])

    def close(self) -> None:
        self._wal.close()
