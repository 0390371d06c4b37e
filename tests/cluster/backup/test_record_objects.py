"""Which of an archive's records counts, which may be deleted, and what stands in for a bad object."""

import pytest

from holdfast_cluster.core.backup import record as r
from holdfast_cluster.core.backup.archive import Manifest, SnapshotId
from holdfast_cluster.core.backup.object_store import BadObject
from holdfast_log.types import public_log_group
from tests.cluster.backup.built_archive import BuiltArchive

LOG = public_log_group(0)


@pytest.fixture
def archive(tmp_path):
    return BuiltArchive(tmp_path / "archive")


def add(archive, index, time_ms=1):
    group = r.RecordedGroup(index, r.Chain(SnapshotId(0, 1, ""), 1, index, 1))
    record = r.Record(time_ms, 1, {0: group, LOG: group}, Manifest("old", 2, has_records=True))
    r.add_record(archive, record)
    return record


def test_the_record_that_reaches_furthest_counts_whatever_its_clock_and_an_older_one_stands_in(archive):
    older, newest = add(archive, 9, time_ms=500), add(archive, 10, time_ms=5)
    assert r.newest_record(archive) == (newest, [])
    archive.damage(newest.key)
    found, damaged = r.newest_record(archive)
    assert (found, len(damaged)) == (older, 1)


def test_records_are_listed_again_if_they_vanish_before_they_are_read(archive, monkeypatch):
    record = add(archive, 2)
    listings = iter([r.Listing(["records/deleted"], [], [], []), r.list_records(archive)])
    monkeypatch.setattr(r, "list_records", lambda archive: next(listings))
    assert r.newest_record(archive) == (record, [])


def test_the_newest_records_and_verification_are_never_superseded(archive):
    records = [add(archive, index) for index in range(1, r.RECORDS_KEPT + 2)]
    for time_ms in (9, 10):
        r.add_verification(archive, time_ms)
        r.add_failed_verification(archive, time_ms, spoiled_until_ms=100 - time_ms)
    listing = r.list_records(archive)
    assert listing.spoiled_until_ms == 91
    archive.store.delete(listing.superseded)
    left = r.list_records(archive)
    assert (left.records, left.verified_ms, left.failures) == ([each.key for each in records[1:]], 10, [])


def test_a_record_stands_in_for_the_manifest_and_names_groups_whose_objects_are_lost(archive):
    archive.damage("manifest")
    with pytest.raises(BadObject):
        r.read_contents(archive)
    record = add(archive, 1)
    contents = r.read_contents(archive)
    assert (contents.manifest, contents.groups, contents.public_logs) == (record.manifest, [0, 1, LOG], 1)
    assert len(contents.damaged) == 1


def test_an_archive_predates_records_only_if_nothing_shows_that_it_had_one(archive):
    contents = r.read_contents(archive)
    assert (contents.predates_records, contents.public_logs) == (True, 0)
    assert not contents._replace(manifest=Manifest("new", 2, has_records=True)).predates_records
    record = add(archive, 1)
    assert not r.read_contents(archive).predates_records
    archive.damage(record.key)
    assert not r.read_contents(archive).predates_records


def test_a_record_that_the_store_does_not_keep_is_an_error(archive, monkeypatch):
    monkeypatch.setattr(archive.store, "create", lambda key, content: True)
    with pytest.raises(BadObject):
        add(archive, 1)
