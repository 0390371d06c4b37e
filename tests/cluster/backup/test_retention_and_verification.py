"""What the retention deletes from an archive with an exact layout, and what a check of all objects finds in it."""

import pytest

from holdfast_cluster.core.backup import retention
from holdfast_cluster.core.backup.retention import delete_expired
from holdfast_cluster.core.backup.verification import bad_objects, missing_end
from tests.cluster.backup.built_archive import BuiltArchive, time_of


@pytest.fixture
def archive(tmp_path):
    """Partition 0 has the chunks 1, 3, 5 and 7 of two entries each, and a snapshot in the middle of each."""
    archive = BuiltArchive(tmp_path / "archive")
    for first in (1, 3, 5, 7):
        archive.add_entries(0, first, b"", b"")
        archive.add_snapshot(0, first, b"first part", b"second part", chunk_first=first)
    return archive


def problems(archive):
    return [damage.message for damage in bad_objects(archive.group(0), lambda text: None)]


@pytest.mark.parametrize(("horizon", "kept"), [(4, [1, 3, 5, 7]), (6, [3, 5, 7]), (99, [5, 7])])
def test_the_retention_leaves_every_listed_snapshot_complete_at_every_step(archive, monkeypatch, horizon, kept):
    monkeypatch.setattr(retention, "DELETED_AT_ONCE", 1)
    group = archive.group(0)
    while delete_expired(group, time_of(horizon)):
        assert problems(archive) == []
    assert [id.applied_index for id in group.snapshots()] == [first for first, _ in group.chunks()] == kept
    assert len(archive.stored_keys()) == 4 * len(kept)


def test_no_data_is_deleted_in_one_request_with_a_snapshot_since_a_request_may_fail_in_part(archive):
    before = archive.stored_keys()
    assert delete_expired(archive.group(0), time_of(99))
    assert {key.split("/")[1] for key in before - archive.stored_keys()} == {"snapshots"}


def test_nothing_is_deleted_from_a_group_that_has_no_snapshot_yet(archive):
    key = archive.add_entries(1, 1, b"")
    assert not delete_expired(archive.group(1), time_of(99))
    assert key in archive.stored_keys()


def test_every_damaged_object_is_named_once(archive):
    assert problems(archive) == []
    for key in sorted(archive.stored_keys()):
        content = (archive.directory / key).read_bytes()
        archive.damage(key)
        assert [key in problem for problem in problems(archive)] == [True]
        (archive.directory / key).write_bytes(content)


@pytest.mark.parametrize("first", [1, 5])
def test_a_missing_chunk_is_named(archive, first):
    key = archive.group(0).chunk_key(first)
    archive.store.delete([key])
    assert problems(archive) == [f"{archive.url}/{key} is missing"]


def test_a_snapshot_that_expires_during_the_check_is_no_problem(archive):
    group = archive.group(0)
    oldest = group.snapshots()[0]
    expired = [group.snapshot_key(oldest), group.part_key(oldest, 0)]
    assert list(bad_objects(group, lambda text: archive.store.delete(expired))) == []


def test_an_archive_that_ends_before_its_leaders_last_upload_is_noticed(archive):
    group = archive.group(0)
    archive.add_entries(0, 9, b"")
    archive.add_entries(0, 10, b"")
    assert missing_end(group, 10) is None
    archive.store.delete([group.chunk_key(10)])
    assert missing_end(group, 10) == f"{archive.url}/{group.chunk_key(10)} is missing"
