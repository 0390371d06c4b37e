"""Downloads the chunks of one group ahead of their use, in bounded memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from itertools import islice

from holdfast_cluster.core.backup.archive import CHUNK_BYTES, Chunk, GroupArchive
from holdfast_cluster.core.backup.downloads import LARGE, SLOTS_MAX, SMALL, Downloads
from holdfast_cluster.core.backup.object_store import BadObject, read_unlisted

SMALL_BYTES = 32 * 1024
"""Stored size up to which a chunk's download takes little more than the store's latency."""
AHEAD_BYTES_MAX = 16 * CHUNK_BYTES
"""Stored bytes that all groups together hold ahead of their use. Each group may hold one chunk of any size."""
LISTED_AT_ONCE = 1_000


def read_chunks(
    group: GroupArchive, start: int, downloads: Downloads, ahead_bytes: int, known_last: int = 0
) -> Iterator[tuple[int, Callable[[], Chunk]]]:
    """Yield the first index of each chunk from ``start`` on, with a function that returns the chunk.

    That function raises BadObject or StoreUnavailable. Chunks stay compressed until it is called, because a small
    object may hold megabytes.

    A store can answer a listing with status 200 and an error in the body, which obstore takes for the listing's end. So
    a chunk that should exist, because a later one or the entry ``known_last`` does, is read even if it is not listed.
    """
    expected = start  # The first index of the next chunk; 0 while that is unknown.

    def noting_end(download: Callable[[], Chunk]) -> Chunk:
        nonlocal expected
        chunk = download()
        expected = chunk.last + 1
        return chunk

    def unlisted_before(end: int) -> Iterator[tuple[int, Callable[[], Chunk]]]:
        nonlocal expected
        while 0 < expected < end:
            first, expected = expected, 0
            stored = downloads.call(partial(read_unlisted, partial(group.stored_chunk, first)), LARGE)
            if stored is None:  # The caller reports it as missing.
                return
            yield first, partial(noting_end, partial(group.decode_chunk, first, stored))

    with closing(_read_listed(group, start, downloads, ahead_bytes)) as listed:
        for first, download in listed:
            yield from unlisted_before(first)
            expected = 0
            yield first, partial(noting_end, download)
    yield from unlisted_before(known_last + 1)


def _read_listed(
    group: GroupArchive, start: int, downloads: Downloads, ahead_bytes: int
) -> Generator[tuple[int, Callable[[], Chunk]]]:
    window, window_bytes = deque[_Download](), 0
    try:
        for first, size in _list_chunks(group, start, downloads):
            bytes_max = max(size, SMALL_BYTES)
            while window and (len(window) >= SLOTS_MAX or window_bytes + bytes_max > ahead_bytes):
                window_bytes -= window[0].bytes_max
                yield window[0].first, window.popleft().chunk
            window.append(_Download(group, first, bytes_max, downloads))
            window_bytes += bytes_max
        while window:
            yield window[0].first, window.popleft().chunk
    finally:
        for download in window:
            download.attempt.cancel()


class _Download:
    """A chunk that is read ahead only if it has at most ``bytes_max``, since a listing's sizes may be wrong."""

    def __init__(self, group: GroupArchive, first: int, bytes_max: int, downloads: Downloads) -> None:
        self.first, self.bytes_max = first, bytes_max
        self._group, self._downloads = group, downloads
        self._read = partial(group.stored_chunk, first, bytes_max)
        self.attempt = downloads.start(self._read, SMALL if bytes_max <= SMALL_BYTES else LARGE)

    def chunk(self) -> Chunk:
        try:
            stored = self._downloads.finish(self.attempt, self._read)
        except BadObject:  # Unless it was just too large, this raises the error again.
            stored = self._downloads.call(partial(self._group.stored_chunk, self.first), LARGE)
        return self._group.decode_chunk(self.first, stored)


def _list_chunks(group: GroupArchive, start: int, downloads: Downloads) -> Iterator[tuple[int, int]]:
    """Like `GroupArchive.chunks`, but a listing that fails beside the downloads continues after its last page."""
    listing: Iterator[tuple[int, int]] | None = None

    def next_page() -> list[tuple[int, int]]:
        nonlocal listing
        rest, listing = listing or group.chunks(start), None  # A generator that has raised yields nothing more.
        page = list(islice(rest, LISTED_AT_ONCE))
        listing = rest
        return page

    while page := downloads.call(next_page):
        yield from page
        start = page[-1][0] + 1
