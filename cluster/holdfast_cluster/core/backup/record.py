"""The archive's *record*: its own statement of what it can restore.

::

    records/<progress>-<time>    a `Record`; the last in order is the one that counts
    records/verified-<time>      says that a trial restore succeeded at that time
    records/failed-<time>-<from> says that one found bad objects, which spoil the times before <from> and maybe later
                                 ones; it is deleted after the next record, for which everything is read back again
    records/unverified-<time>    keeps the time of that failure for the status

`recorder` writes a record only after it has read back all that the record names. The status of a backup repeats the
record, and a restore that ends before it fails. A key starts with the sum of the record's indexes, so that records sort
by their content even if the clocks of the nodes that wrote them differ. All functions block, and raise
StoreUnavailable.
"""

from __future__ import annotations

import re
from typing import NamedTuple

import msgspec

from holdfast_cluster.core.backup.archive import Archive, Index, Manifest, SnapshotId, TimeMs, seal
from holdfast_cluster.core.backup.object_store import BadObject
from holdfast_log.types import PUBLIC_LOG_FIRST, public_log_group

RECORDS_KEPT = 3
"""Older records stand in for a newest one that is damaged."""

_FOLDER = "records"
_RECORD_KEY = re.compile(rf"{_FOLDER}/[0-9]{{24}}-[0-9]{{14}}")
_VERIFIED = f"{_FOLDER}/verified-"
_VERIFIED_KEY = re.compile(rf"{_VERIFIED}[0-9]{{14}}")
_FAILED = f"{_FOLDER}/failed-"
_FAILED_KEY = re.compile(rf"{_FAILED}[0-9]{{14}}-[0-9]{{14}}")
_UNVERIFIED = f"{_FOLDER}/unverified-"
_UNVERIFIED_KEY = re.compile(rf"{_UNVERIFIED}[0-9]{{14}}")
_LISTINGS_MAX = 3
"""A running cluster may delete the listed records before they are read, and they are then listed again."""


class Chain(msgspec.Struct, frozen=True):
    """The objects of one group that were read back: a snapshot, and consecutive chunks after it."""

    snapshot: SnapshotId
    first: Index
    """The first index of the first chunk."""
    last: Index
    """The last index of the last chunk."""
    chunks: Index
    """Their number. With it, a listing shows that none is lost."""


class RecordedGroup(msgspec.Struct, frozen=True):
    index: Index
    """A restore reaches this entry. The chain goes further, for the sake of other partitions that depend on it."""
    chain: Chain


class Record(msgspec.Struct, frozen=True):
    """The archive is complete and consistent up to ``time_ms``: it restores all that was acknowledged before."""

    time_ms: TimeMs
    restorable_from_ms: TimeMs
    """No group has a gap or a known bad object after this time. It never decreases from one record to the next."""
    groups: dict[int, RecordedGroup]
    manifest: Manifest
    """A copy, with which a restore survives the loss of the manifest."""

    @property
    def key(self) -> str:
        return f"{_FOLDER}/{sum(group.index for group in self.groups.values()):024}-{self.time_ms:014}"


class Listing(NamedTuple):
    """The keys of an archive's records and verifications, oldest first."""

    records: list[str]
    verifications: list[str]
    failures: list[str]
    """The failed verifications that no record has taken into account yet."""
    failure_times: list[str]

    @property
    def verified_ms(self) -> int:
        """The time of the last successful verification, or 0."""
        return int(self.verifications[-1].removeprefix(_VERIFIED)) if self.verifications else 0

    @property
    def failed_ms(self) -> int:
        """The time of the last failed verification, or 0."""
        return int(self.failure_times[-1].removeprefix(_UNVERIFIED)) if self.failure_times else 0

    @property
    def spoiled_until_ms(self) -> int:
        return max((int(key.rpartition("-")[2]) for key in self.failures), default=0)

    @property
    def superseded(self) -> list[str]:
        """The keys that can be deleted once a record has taken this listing into account."""
        return self.failures + self.records[:-RECORDS_KEPT] + self.verifications[:-1] + self.failure_times[:-1]


class Contents(NamedTuple):
    """What an archive says about itself."""

    manifest: Manifest
    record: Record | None
    groups: list[int]
    """Those in the record are included even if all their objects are lost."""
    damaged: list[str]
    """The damaged objects for which others stand in."""

    @property
    def public_logs(self) -> int:
        return max(0, self.groups[-1] - PUBLIC_LOG_FIRST + 1)

    def chain(self, group: int) -> Chain | None:
        """Return the objects of a group that the record vouches for."""
        recorded = None if self.record is None else self.record.groups.get(group)
        return None if recorded is None else recorded.chain

    @property
    def predates_records(self) -> bool:
        return not (self.manifest.has_records or self.record or self.damaged)


def read_contents(archive: Archive) -> Contents:
    """Raises BadObject if neither the manifest nor a record can be read."""
    record, damaged = newest_record(archive)
    try:
        manifest = archive.manifest()
    except BadObject as error:
        if record is None:
            raise
        manifest = record.manifest
        damaged.append(str(error))
    groups = {*range(manifest.partitions), *map(public_log_group, archive.public_logs())}
    return Contents(manifest, record, sorted(groups.union(record.groups if record else ())), damaged)


def failed_listing(archive: Archive, contents: Contents) -> str:
    """Return a message if no record was listed for ``contents``, and another listing contradicts that.

    A bucket has a folder only while an object is in it. Stores with real directories are an exception, so the result
    may explain a failure, but must not cause one.
    """
    if contents.record or contents.damaged or not archive.may_hide_failures or _FOLDER not in archive.store.folders():
        return ""
    keys = [key for key, _ in archive.store.objects(_FOLDER)]
    if keys and not any(map(_RECORD_KEY.fullmatch, keys)):
        return ""
    return archive.incomplete_listing(f"the objects in {_FOLDER}/, a folder that the store lists; try again")


def list_records(archive: Archive) -> Listing:
    keys = [key for key, _ in archive.store.objects(_FOLDER)]
    kinds = (_RECORD_KEY, _VERIFIED_KEY, _FAILED_KEY, _UNVERIFIED_KEY)
    return Listing(*(list(filter(kind.fullmatch, keys)) for kind in kinds))


def newest_record(archive: Archive) -> tuple[Record | None, list[str]]:
    """Return the newest intact record if there is one, and a message for each newer one that is damaged."""
    damaged: list[str] = []
    for _ in range(_LISTINGS_MAX):
        damaged = []
        for key in reversed(list_records(archive).records[-RECORDS_KEPT:]):
            try:
                return archive.decode(key, Record), damaged
            except BadObject as error:
                damaged.append(str(error))
        if not damaged:
            break
    return None, damaged


def add_record(archive: Archive, record: Record) -> None:
    """Store a record, and read it back. Raises BadObject too."""
    archive.store.create(record.key, seal(record.key, msgspec.msgpack.encode(record)))
    archive.read(record.key)


def add_verification(archive: Archive, time_ms: int) -> None:
    key = f"{_VERIFIED}{time_ms:014}"
    archive.store.create(key, seal(key, b""))


def add_failed_verification(archive: Archive, time_ms: int, spoiled_until_ms: int) -> None:
    for key in (f"{_FAILED}{time_ms:014}-{spoiled_until_ms:014}", f"{_UNVERIFIED}{time_ms:014}"):
        archive.store.create(key, seal(key, b""))
