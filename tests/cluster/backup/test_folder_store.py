"""An object in a folder is durable when `create` returns, and uploads that were interrupted are cleaned up."""

import os

import pytest

from holdfast_cluster.core.backup.object_store import ABANDONED_SECONDS, BadObject, FolderStore, StoreUnavailable


@pytest.fixture
def store(tmp_path):
    store = FolderStore("file:///archive", tmp_path)
    store.prepare()
    return store


def test_the_content_is_synced_before_it_gets_its_name_and_each_new_name_afterwards(store, tmp_path, monkeypatch):
    target, synced = tmp_path / "partition-0" / "log" / "1", {}

    def fsync(descriptor):
        status = os.fstat(descriptor)
        synced[status.st_ino] = (status.st_size, target.exists())

    monkeypatch.setattr(os, "fsync", fsync)
    assert store.create("partition-0/log/1", b"content")
    assert synced[target.stat().st_ino] == (len(b"content"), False)
    assert synced[target.parent.stat().st_ino][1]
    assert {tmp_path.stat().st_ino, target.parent.parent.stat().st_ino} <= synced.keys()


def test_only_abandoned_uploads_are_removed(store, tmp_path):
    for name, age in (("abandoned", 2 * ABANDONED_SECONDS), ("running", 0)):
        (path := tmp_path / ".incoming" / name).touch()
        os.utime(path, (0, path.stat().st_mtime - age))
    store.prepare()
    assert os.listdir(tmp_path / ".incoming") == ["running"]


def test_an_object_is_neither_overwritten_nor_read_beyond_a_limit(store):
    assert [store.create(key, key.encode()) for key in ("log/2", "log/1", "log/2", "file")] == [True, True, False, True]
    assert (list(store.objects("log", after="log/1")), store.folders()) == ([("log/2", 5)], [".incoming", "log"])
    with pytest.raises(BadObject, match="has 5 bytes"):
        store.read("log/2", 4)


def test_a_folder_that_vanishes_during_an_upload_is_not_created_again(tmp_path, monkeypatch):
    store = FolderStore("file:///archive", tmp_path / "mount")
    store.prepare()
    unmount = [lambda: (tmp_path / "mount").rename(tmp_path / "unmounted")]
    monkeypatch.setattr(os, "fsync", lambda descriptor: unmount and unmount.pop()())
    with pytest.raises(StoreUnavailable):
        store.create("log/1", b"")
    assert os.listdir(tmp_path) == ["unmounted"]
