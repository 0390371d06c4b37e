"""Blobs in a folder, in SeaweedFS and in Azurite. The tests are here because they share the backup's servers."""

import gc
import hashlib
import io
import os
from contextlib import nullcontext

import obstore
import pytest

from holdfast import Blob, RetryableError, TerminalError, UsageError
from holdfast._blobs.location import open_store
from holdfast_proto.network.buckets import new_client

SIZES = pytest.mark.parametrize("size", [10, 12 * 1024 * 1024])


@pytest.fixture(params=["tmp_path", "s3", "azure"], autouse=True)
def url(request, monkeypatch):
    found = str(request.getfixturevalue(request.param))
    monkeypatch.setenv("HOLDFAST_BLOBS", found)
    return found


@SIZES
def test_a_named_blob_is_replaced_only_on_request(url, size):
    name, content = "up/100% ü #1+?.wav", os.urandom(size)
    first = Blob.put(content, name)
    assert Blob.put(content, name) == first == Blob(name, size, hashlib.sha256(content).hexdigest())
    with pytest.raises(TerminalError) as raised:
        Blob.put(content[::-1], name)
    assert raised.value.code == 409
    with first.keep("copy.wav").path() as path:
        assert (path.name, path.read_bytes() == content) == ("copy.wav", True)

    Blob.put(content[::-1], name, overwrite=True)
    with pytest.raises(RetryableError, match="has changed"):
        first.keep("copy.wav", overwrite=True)
    gc.collect()
    assert Blob("copy.wav", first.size, first.sha256).read()
    assert [list(open_store(url).files(each)) for each in ("up", "scratch")] == [[(name, size)], []]


@SIZES
def test_a_writer_that_wakes_from_a_freeze_does_not_replace_its_successors_file(size):
    class Frozen(io.BytesIO):
        def read(self, count):
            if not (piece := super().read(count)):
                Blob.put(b"recorded", "result")
            return piece

    with pytest.raises(TerminalError, match="other content"):
        Blob.put(Frozen(bytes(size)), "result")
    assert Blob("result").read() == b"recorded"


@SIZES
@pytest.mark.parametrize("url", ["s3", "azure"], indirect=True)
def test_a_named_blob_is_served_with_the_type_of_its_name(url, size):
    Blob.put(bytes(size), "page.HTML").keep("rows.csv.gz", overwrite=True)
    client = new_client(url, checksums=False)
    page, rows = (obstore.get(client, name).attributes for name in ("page.HTML", "rows.csv.gz"))
    obstore.put(client, "untyped.HTML", bytes(size))
    assert page["Content-Type"] == obstore.get(client, "untyped.HTML").attributes["Content-Type"]
    assert "attachment" not in page.get("Content-Disposition", "")  # A link that sets the type must show the page.
    assert (rows["Content-Type"], rows.get("Content-Encoding")) == ("application/gzip", None)


def test_a_missing_blob_is_final_but_a_missing_store_is_not(url, monkeypatch):
    with pytest.raises(TerminalError) as raised:
        Blob("absent").read()
    assert raised.value.code == 404
    monkeypatch.setenv("HOLDFAST_BLOBS", url.replace("://backups", "://absent") + "/absent")
    with pytest.raises(OSError, match=r"the blob store .*HOLDFAST_BLOBS"):
        Blob("absent").read()


def test_a_forked_process_gets_an_error_instead_of_waiting_for_a_bucket(url, monkeypatch):
    blob = Blob.put(b"content", "a")
    with monkeypatch.context() as child, pytest.raises(UsageError, match="forked") if "://" in url else nullcontext():
        child.setattr(os, "getpid", lambda: 0)
        assert blob.read() == b"content"


def test_a_sweep_can_mark_list_and_delete(url):
    store = open_store(url)
    for name in ("scratch/a/b/mark", "scratch/a/file", "scratch/ab/file"):
        store.write(name, ())
    store.delete(["scratch/a/absent", "scratch/a/file"])
    assert list(store.files("scratch/a")) == [("scratch/a/b/mark", 0)]
    assert Blob.put(b"", "empty").read() == b""
