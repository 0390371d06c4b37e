"""The encoding of a backup's objects, its URLs, and which snapshots its retention keeps."""

import os
import random

import msgspec
import pytest
import zstandard

from holdfast_cluster.core.backup import archive as a
from holdfast_cluster.core.backup.object_store import BackupError, BadObject, StoreUnavailable
from holdfast_cluster.core.backup.retention import expired
from holdfast_cluster.core.config.loading import ConfigError, load
from holdfast_log.types import PUBLIC_LOG_FIRST, EntryKind


@pytest.fixture
def archive(tmp_path):
    archive = a.Archive(a.open_store(f"file://{tmp_path}/archive"))
    archive.claim(a.Manifest("shop", 2))
    return archive


def test_every_changed_or_truncated_object_is_refused():
    rng = random.Random(1)
    content = rng.randbytes(200)
    stored = a.seal("key", content)
    assert a.unseal("key", stored) == content
    flipped = [
        stored[:at] + bytes([stored[at] ^ 1 << rng.randrange(8)]) + stored[at + 1 :] for at in range(len(stored))
    ]
    for bad in (*flipped, *(stored[:length] for length in range(len(stored))), stored + b"\n"):
        with pytest.raises(ValueError, match=r"damaged|truncated|format"):
            a.unseal("key", bad)
    with pytest.raises(ValueError, match="checksum"):
        a.unseal("another key", stored)


def test_an_object_that_expands_beyond_the_limit_is_refused():
    stored = a.seal("key", bytes(a.OBJECT_BYTES_MAX + 1_000))
    with pytest.raises(ValueError, match="larger than"):
        a.unseal("key", stored)


def test_a_chunk_with_a_valid_checksum_and_arbitrary_content_is_decoded_or_named(archive):
    rng, group = random.Random(2), archive.group(0)
    valid = msgspec.msgpack.encode(a.Chunk(1, 2, 0, [a.ArchivedEntry(1, EntryKind.NORMAL, b"x")] * 2, [(2, 5)]))
    key, problems = group.chunk_key(1), []
    for _ in range(200):
        content = bytearray(valid)
        content[rng.randrange(len(content))] = rng.randrange(256)
        archive.store.delete([key])
        archive.store.create(key, a.seal(key, bytes(content)))
        try:
            chunk = group.chunk(1)
        except BadObject as error:
            problems.append(str(error))
        else:
            assert len(chunk.entries) in (0, chunk.last)
    assert problems
    assert all(key in problem for problem in problems)


@pytest.mark.parametrize(
    ("first", "last", "entries", "commit_times"),
    [(2, 1, 0, []), (1, 2, 1, [(2, 5)]), (1, 2, 2, []), (1, 2, 2, [(1, 5)])],
)
def test_a_chunk_needs_an_entry_and_a_time_for_each_index(first, last, entries, commit_times):
    with pytest.raises(ValueError, match="entries"):
        a.Chunk(first, last, 0, [a.ArchivedEntry(1, EntryKind.NORMAL, b"")] * entries, commit_times)


def test_a_chunk_is_neither_replaced_nor_read_under_another_index(archive):
    group = archive.group(0)
    assert group.add_chunk(a.Chunk(1, 2, 2))
    assert (group.add_chunk(a.Chunk(1, 9, 9)), group.chunk(1).last) == (None, 2)
    archive.store.create(group.chunk_key(3), a.seal(group.chunk_key(3), msgspec.msgpack.encode(a.Chunk(4, 5, 5))))
    with pytest.raises(BadObject, match="starts at entry 4"):
        group.chunk(3)


def test_listings_start_and_end_where_asked_and_ignore_foreign_keys(archive):
    group, ids = archive.group(PUBLIC_LOG_FIRST), [a.SnapshotId(index, 5, "0" * 16) for index in (1, 2)]
    for id in ids:
        group.add_chunk(a.Chunk(id.applied_index, id.applied_index, 0))
        group.add_part(id, 0, b"")
        group.add_snapshot(id, a.Snapshot(1, 1, parts=1))
    for key in ("log-0/log/notes", "log-0/snapshots/notes", "log-9999/log/notes", "log-old/log/notes"):
        archive.store.create(key, b"")
    assert ([first for first, _ in group.chunks(2)], group.snapshots(), archive.public_logs()) == ([2], ids, [0])
    assert list(group.part_keys_before(2)) == [group.part_key(ids[0], 0)]
    assert (archive.group(0).folder, group.folder) == ("partition-0", "log-0")


def test_the_object_format_is_stable():
    header = bytes.fromhex("48464241434b555001")
    stored = a.seal("manifest", msgspec.msgpack.encode(a.Manifest("shop", 2)))
    assert stored.startswith(header)
    assert zstandard.decompress(stored[len(header) + 32 :]) == b"\x82\xa7cluster\xa4shop\xaapartitions\x02"


def test_an_archive_refuses_another_cluster_and_a_store_that_overwrites(archive, monkeypatch):
    with pytest.raises(BackupError, match="belongs to cluster 'shop'"):
        archive.claim(a.Manifest("other", 2))
    monkeypatch.setattr(archive.store, "create", lambda key, content: True)
    with pytest.raises(BackupError, match="conditional writes"):
        archive.claim(a.Manifest("shop", 2))


def test_a_folder_is_private_and_is_neither_filled_nor_recreated_by_an_upload(archive, tmp_path, monkeypatch):
    archive.store.create("partition-0/log/1", b"secret")
    assert {path.stat().st_mode & 0o077 for path in (tmp_path / "archive").rglob("*")} == {0}
    with monkeypatch.context() as patch:
        patch.setattr("holdfast_cluster.core.backup.object_store.FREE_BYTES_MIN", 2**62)
        with pytest.raises(StoreUnavailable, match="full"):
            archive.store.create("partition-0/log/2", b"")
    (tmp_path / "archive").rename(tmp_path / "unmounted")
    with pytest.raises(StoreUnavailable):
        archive.store.create("partition-0/log/2", b"")
    assert not (tmp_path / "archive").exists()


def test_an_interrupted_upload_to_a_folder_leaves_no_object(archive, monkeypatch):
    def fail(descriptor):
        raise OSError(5, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(StoreUnavailable):
        archive.store.create("log/1", b"content")
    assert list(archive.store.objects("log")) == list(archive.store.objects(".incoming")) == []


@pytest.mark.parametrize(("horizon_ms", "count"), [(5, 0), (25, 0), (30, 1), (99, 2)])
def test_two_snapshots_from_before_the_retention_period_are_kept(horizon_ms, count):
    assert expired([a.SnapshotId(time_ms, time_ms, "") for time_ms in (10, 20, 30, 40)], horizon_ms) == count


@pytest.mark.parametrize(
    ("given", "url"),
    [
        (" S3://bucket/a//b/ ", "s3://bucket/a/b"),
        ("gs://bucket", "gs://bucket"),
        ("az://container/prefix/", "az://container/prefix"),
        ("file://localhost/var/my%20backups/", "file:///var/my%20backups"),
    ],
)
def test_a_url_is_normalized(given, url):
    assert load(env={}, overrides={"backup.url": given}).backup.url == url


@pytest.mark.parametrize(
    "given",
    [
        "/var/backups", "file://backups", "file:///", "https://s3.example/bucket", "s3://", "s3://bucket/../other",
        "s3://key:hunter2@bucket", "az://container?sig=hunter2", "s3://127.0.0.1:9000/bucket", "gs://bucket/a b",
    ],
)  # fmt: skip
def test_a_malformed_url_is_refused_without_showing_its_secret(given):
    with pytest.raises(ConfigError, match=r"backup\.url") as refused:
        load(env={}, overrides={"backup.url": given})
    assert "hunter2" not in str(refused.value)


def test_a_node_that_serves_only_logs_refuses_a_backup():
    with pytest.raises(ConfigError, match=r"node\.role"):
        load(env={}, overrides={"backup.url": "file:///backups", "node.role": "log"})
