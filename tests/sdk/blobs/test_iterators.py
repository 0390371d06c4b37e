"""`Blob.put` and `Blob.aput` stream iterators of bytes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from holdfast import Blob, TerminalError, UsageError
from holdfast import _blob_sources as sources


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    """Return a function that waits for the uploads' threads, and lists the files."""
    monkeypatch.setenv("HOLDFAST_BLOBS", str(tmp_path))
    monkeypatch.setattr(sources, "PIECE_BYTES", 4)
    monkeypatch.setattr(sources, "_FED_THREADS", pool := ThreadPoolExecutor())
    yield lambda: pool.shutdown() or [path.name for path in tmp_path.rglob("*") if path.is_file()]
    pool.shutdown()


def generate(*items):
    for item in items:
        if isinstance(item, BaseException):
            raise item
        yield item


async def agenerate(*items):
    for item in generate(*items):
        yield item


BOTH = pytest.mark.parametrize("source", [generate, agenerate])


@BOTH
async def test_the_chunks_are_joined(source):
    assert (await Blob.aput(source(b"", b"abcde", b"", bytearray(b"f"), memoryview(b"g")), "a")).read() == b"abcdefg"
    assert (await Blob.aput(source(), "empty")).read() == b""
    with pytest.raises(TerminalError, match="relative path"):
        await Blob.aput(source(b"a"), "/a")


def test_pieces_are_bounded_and_read_on_demand():
    chunks = iter([b"a", b"bcdefghij", b"rest"])
    pieces = sources.open_source(chunks, ExitStack(), is_named=False).pieces
    assert [next(pieces), next(pieces), next(chunks)] == [b"abcd", b"efgh", b"rest"]


@BOTH
@pytest.mark.parametrize(("item", "error"), [(ConnectionError(), ConnectionError), ("a", UsageError), (7, UsageError)])
async def test_a_failure_stores_nothing_and_neither_does_a_retry_with_the_rest(source, item, error, stored):
    chunks = source(bytes(9), item, b"rest")
    with pytest.raises(error):
        await Blob.aput(chunks, "a")
    with pytest.raises(UsageError, match="used already"):
        await Blob.aput(chunks, "a")
    assert stored() == []


async def test_a_cancelled_upload_stores_nothing(stored):
    async def stalling():
        yield bytes(9)
        upload.cancel()
        await asyncio.Event().wait()

    with pytest.raises(asyncio.CancelledError):
        await (upload := asyncio.create_task(Blob.aput(stalling(), "a")))
    assert stored() == []


@dataclass
class Cursor:
    position: int

    def __iter__(self):
        return self

    def __next__(self):
        raise StopIteration


@pytest.mark.parametrize("value", [[b"a", b"b"], (b"a",), range(3), Cursor(1)])
def test_an_iterable_value_is_stored_as_a_value(value):
    assert Blob.put(value, "a").read() == value
