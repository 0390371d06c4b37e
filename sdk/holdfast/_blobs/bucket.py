"""The blob store for S3, Google Cloud Storage and Azure. Importing it needs the extra ``blobs``.

obstore can't make an upload in parts conditional. So a large file that must not replace another goes to `INCOMING`
first, from where the service copies it if the name is still free. A check before the upload would let a worker that
wakes from a freeze replace the file of its successor.
"""

# obstore's listings have overloads for a package that is not installed.
# pyright: reportUnknownMemberType=false

from __future__ import annotations

import os
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, lru_cache
from itertools import chain

import obstore
from obstore.exceptions import AlreadyExistsError, PreconditionError
from obstore.store import ObjectStore

from holdfast._blobs.media_types import headers_for
from holdfast._blobs.multipart import Buffer, MultipartUpload, Part, size_of, split
from holdfast._blobs.stores import PIECE_BYTES, Missing, incoming_name
from holdfast._blobs.transfer import is_temporary
from holdfast._blobs.upload_window import UploadWindow
from holdfast.errors import UsageError
from holdfast_proto.names.scratch import STORE_VARIABLE
from holdfast_proto.network import buckets
from holdfast_proto.network.buckets import (
    CLIENT_SECONDS_MAX,
    ERRORS,
    NOT_FOUND,
    delete_objects,
    describe_error,
    new_client,
)

PART_BYTES_MIN = 8 * 1024 * 1024
PARTS_MAX = 9_000
"""S3 allows 10,000. The rest is room for what a codec adds."""
PARTS_AT_ONCE = 4
"""The limit for one file. `UploadWindow` limits all files together."""
SMALL_BYTES_MAX = 256 * 1024
"""A blob up to this size waits for no other. Those of a worker's 64 steps together are as large as two parts."""
S3_COPY_BYTES_MAX = 5 * 1024**3
TRANSFER_TIMEOUT = timedelta(hours=6)
"""A download is one request. A server that falls silent is given up on much sooner."""
COPY_SECONDS_MAX = 3_600

_Headers = dict[str, str]
_WINDOWS: dict[tuple[str, bool], UploadWindow] = {}


@cache
def _first_process() -> int:
    """obstore starts its threads once. A forked child lacks them, and would wait for ever."""
    return os.getpid()


def _check_process() -> None:
    if _first_process() != os.getpid():
        raise UsageError(
            "this process was forked from one that had used a bucket, whose client can't work after a fork: use "
            "blobs only after the fork (with gunicorn's --preload, not during the import), or spawn the process"
        )


@lru_cache(maxsize=8)
def _cached_client(url: str, period: float, headers: tuple[tuple[str, str], ...]) -> ObjectStore:
    return new_client(url, checksums=False, timeout=TRANSFER_TIMEOUT, headers=dict(headers))


class BucketStore:
    """Its client is replaced after a failure, and periodically, because that reads keys and certificates only once."""

    def __init__(self, url: str) -> None:
        self.url = url

    def write(self, name: str, pieces: Iterable[bytes], *, size: int = 0, replaces: bool = True) -> bool:
        part_bytes = max(PART_BYTES_MIN, size // PARTS_MAX)
        rest = split(pieces, part_bytes)
        first = next(rest)
        headers = {} if is_temporary(name) else headers_for(name)
        if size_of(first) < part_bytes:
            return self._put_whole(name, first, "overwrite" if replaces else "create", headers)
        if replaces:
            self._upload(name, chain([first], rest), part_bytes, headers)
            return True
        self._check_copy(name, size)
        size = self._upload(incoming := incoming_name(), chain([first], rest), part_bytes, headers)
        try:
            self._check_copy(name, size)
            return self._copy_if_free(incoming, name, size, headers)
        finally:
            self.delete([incoming])

    def _put_whole(self, name: str, content: Part, mode: obstore.PutMode, headers: _Headers) -> bool:
        with self._request() as client, self._turn(size_of(content)), suppress(AlreadyExistsError):
            obstore.put(client, name, content, attributes=headers, mode=mode, use_multipart=False)
            return True
        return False

    @contextmanager
    def _turn(self, size: int) -> Generator[None]:
        """Hold a slot for a blob that takes one request, unless it is small."""
        if size <= SMALL_BYTES_MAX:
            yield
            return
        window, has_failed = self._window(for_parts=False), True
        slot = window.request(size)
        try:
            window.wait(slot)
            yield
            has_failed = False
        finally:
            window.release(slot, has_failed=has_failed)

    def _upload(self, name: str, parts: Iterable[Part], part_bytes: int, headers: _Headers) -> int:
        """Return the size. The errors of ``parts`` pass unchanged."""

        def put(buffers: Iterator[Buffer]) -> None:
            with self._request() as client:
                try:
                    obstore.put(
                        client, name, buffers, attributes=headers, chunk_size=part_bytes, max_concurrency=PARTS_AT_ONCE
                    )
                except ERRORS as error:
                    if "Error performing DELETE" not in str(error):  # Only the text says which request has failed.
                        raise
                    raise OSError(f"a part failed, and so did the abort, which hides the cause: {error}") from None

        _check_process()  # After a fork, the window's lock may be held for ever.
        upload = MultipartUpload(put, self._window(for_parts=True))
        return upload.send(parts) if upload.start() else self._upload_without_thread(name, parts, part_bytes, headers)

    def _upload_without_thread(self, name: str, parts: Iterable[Part], part_bytes: int, headers: _Headers) -> int:
        """obstore's writer can't abort, or show when a part ends. So it sends one at a time, outside the window."""
        with self._request() as client:
            writer = obstore.open_writer(client, name, attributes=headers, buffer_size=part_bytes, max_concurrency=1)
        size = 0
        for part in parts:
            with self._request():
                writer.write(b"".join(part))
            size += size_of(part)
        with self._request():
            writer.close()
        return size

    def _window(self, *, for_parts: bool) -> UploadWindow:
        """Blobs that take one request have a window of their own, so that they don't queue behind large files."""
        return _WINDOWS.setdefault((self.url, for_parts), UploadWindow(buckets.SILENCE_TIMEOUT.total_seconds()))

    def _check_copy(self, name: str, size: int) -> None:
        if size > S3_COPY_BYTES_MAX and self.url.startswith("s3:"):
            raise UsageError(
                f"the blob {name} has more than 5 GiB, for which S3 can't be asked to keep an existing file; choose a "
                "name that nothing else uses, and pass overwrite=True"
            )

    def _copy_if_free(self, source: str, name: str, size: int, headers: _Headers) -> bool:
        """On S3 the copy is a new upload, which inherits no headers. obstore takes them only as a client's option."""
        own_headers = headers if self.url.startswith("s3:") else {}
        with self._request(*own_headers.items()) as client, suppress(AlreadyExistsError, PreconditionError):
            obstore.copy(client, source, name, overwrite=False)
            for _ in range(COPY_SECONDS_MAX):  # Azure may answer first, and shows an empty file until it has finished.
                if obstore.head(client, name)["size"] or not size:
                    return True
                time.sleep(1)
            raise OSError(f"the copy to {name} has not finished")
        return False

    def read(self, name: str) -> Iterator[bytes]:
        with self._request() as client:
            try:
                response = obstore.get(client, name)
            except NOT_FOUND:
                obstore.list_with_delimiter(client, name)  # This fails if it is the bucket that is missing.
                raise Missing from None
            yield from response.stream(min_chunk_size=PIECE_BYTES)

    def files(self, folder: str) -> Iterator[tuple[str, int]]:
        with self._request() as client:
            for page in obstore.list(client, folder, chunk_size=1_000):
                yield from ((each["path"], each["size"]) for each in page)

    def delete(self, names: Sequence[str]) -> None:
        with self._request() as client:
            delete_objects(client, names)

    @contextmanager
    def _request(self, *headers: tuple[str, str]) -> Generator[ObjectStore]:
        _check_process()
        try:
            yield _cached_client(self.url, time.monotonic() // CLIENT_SECONDS_MAX, headers)
        except ERRORS as error:
            _cached_client.cache_clear()
            problem = describe_error(self.url, error)
            raise OSError(f"the blob store {self.url} ({STORE_VARIABLE}) can't be used: {problem}") from None
