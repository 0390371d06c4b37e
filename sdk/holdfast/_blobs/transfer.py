"""Moves the bytes of blobs to and from a store, and decides who may.

A temporary file is ``FOLDER/RANDOM[-value][-coded][.extension]``. So its name records whether it holds a Python value,
and whether a codec has encoded it. An encoded file is a series of pieces, each after its length in four bytes.
"""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import NamedTuple

from holdfast._blobs.stores import PIECE_BYTES, Missing, Store
from holdfast.errors import RetryableError, TerminalError, UsageError
from holdfast_proto.scratch import SCRATCH, STORE_VARIABLE

NAME_BYTES_MAX = 900
"""S3 allows 1,024, which include the store's prefix."""
SEGMENT_BYTES_MAX = 255
ENCODED_PIECE_BYTES_MAX = 4 * PIECE_BYTES
_FORBIDDEN = re.compile(r"[\x00-\x1f\x7f\\\ud800-\udfff]")
_EXTENSION = re.compile(r"(\.[a-z]{1,6}\.(gz|bz2|xz|zst)|\.[a-zA-Z0-9]{1,12})\Z")
VALUE, _CODED = "-value", "-coded"
_GUIDE = "see docs/handlers/files.md#who-can-read-a-temporary-blob"
_REPAIR = "see docs/handlers/files.md#repair-a-run-that-lacks-a-folder"


class InvalidName(TerminalError, ValueError):
    """It is a ValueError so that an input with such a name is refused like any other invalid input."""


class Handle(NamedTuple):
    name: str
    size: int | None
    sha256: str | None


def check_name(name: object) -> None:
    if not isinstance(name, str):
        raise UsageError(
            f"a blob's name is a string, got {type(name).__name__}; store a local file with Blob.put(path)"
        )
    if {"", ".", ".."} & set(name.split("/")) or _FORBIDDEN.search(name):
        problem = (
            "must be a relative path in the store, without '.', '..', empty parts, backslashes or control characters"
        )
    elif len(name.encode()) > NAME_BYTES_MAX or max(map(len, name.encode().split(b"/"))) > SEGMENT_BYTES_MAX:
        problem = f"may have {NAME_BYTES_MAX} bytes, and {SEGMENT_BYTES_MAX} between two slashes"
    else:
        return
    raise InvalidName(f"the blob name {name[:100]!r} {problem}", code=400)


def is_temporary(name: str) -> bool:
    return name.partition("/")[0].casefold() == SCRATCH  # Some file systems ignore case.


def has_mark(name: str, mark: str) -> bool:
    return is_temporary(name) and mark in name.rpartition("/")[2]


class _Measure:
    """The size and digest of the pieces that have passed."""

    def __init__(self) -> None:
        self.size = 0
        self._hash = hashlib.sha256()

    def passing(self, pieces: Iterable[bytes]) -> Iterator[bytes]:
        """A thread hashes each piece while the next one is transferred, which takes about as long."""
        with ThreadPoolExecutor(1, "holdfast-blob") as pool:
            hashing: Future[None] | None = None
            for piece in pieces:
                if hashing is not None:
                    hashing.result()
                self.size += len(piece)
                if len(piece) < PIECE_BYTES:
                    self._hash.update(piece)
                else:
                    hashing = pool.submit(self._hash.update, piece)
                yield piece

    def handle(self, name: str) -> Handle:
        return Handle(name, self.size, self._hash.hexdigest())


@dataclass(frozen=True)
class Access:
    """A store, as one step or one client may use it."""

    store: Store
    folder: str | None = None
    """The scratch folder that the step's invocation claims. It is empty without a claim, and None outside steps."""
    encode: Callable[[bytes], bytes] | None = None
    decode: Callable[[bytes], bytes] | None = None

    def write_temporary(self, pieces: Iterable[bytes], size: int, *, file_name: str, is_value: bool) -> Handle:
        """The name is random, so that a late execution of a step can't replace the file of the recorded one."""
        if not self.folder:
            raise UsageError(
                f"a blob without a name needs ctx.use_scratch() in the outermost handler that reads it ({_REPAIR}), "
                f"but {self._lack()}. A call that is already under way inherits no folder, so it needs a name for a "
                "blob that its caller reads"
            )
        extension, measure = _EXTENSION.search(file_name), _Measure()
        marks = VALUE * is_value + _CODED * bool(self.encode)
        name = f"{self.folder}/{secrets.token_hex(16)}{marks}{extension[0] if extension else ''}"
        plain = measure.passing(pieces)
        encoded = plain if self.encode is None else (len(each).to_bytes(4) + each for each in map(self.encode, plain))
        self.store.write(name, encoded, size=size)
        return measure.handle(name)

    def write_named(self, name: str, pieces: Iterable[bytes], size: int, *, overwrite: bool) -> Handle:
        check_name(name)
        if is_temporary(name):
            raise InvalidName(f"the blob name {name!r} is in {SCRATCH}/, which is only for temporary blobs", code=400)
        measure, existing = _Measure(), _Measure()
        if not self.store.write(name, measure.passing(pieces), size=size, replaces=overwrite):
            try:
                for _ in existing.passing(self.store.read(name)):
                    if existing.size > measure.size:
                        break
            except Missing:
                raise OSError(f"{self.store.url} reports a conflict for {name}, but has no such file") from None
            if existing.handle(name) != measure.handle(name):
                raise TerminalError(
                    f"the blob {name} exists with other content; pass overwrite=True to replace it. If a step's "
                    "content differs each time that it runs, put it without a name, and call keep in the next step",
                    code=409,
                )
        return measure.handle(name)

    def read(self, blob: Handle) -> Iterator[bytes]:
        """Yield the plain bytes. They count only if the iteration ends, since the digest is checked last."""
        self._check_claim(blob.name)
        measure, pieces = _Measure(), self.store.read(blob.name)
        try:
            for piece in measure.passing(self._decoded(blob, pieces) if has_mark(blob.name, _CODED) else pieces):
                if blob.size is not None and measure.size > blob.size:
                    break
                yield piece
        except Missing:
            problem = f"the blob {blob.name} is not in {self.store.url}"
            if not is_temporary(blob.name):
                raise TerminalError(problem, code=404) from None
            advice = f"check that all workers have the same {STORE_VARIABLE}, or reset the step that wrote it"
            raise RetryableError(f"{problem}; {advice}", pause=True) from None
        found = measure.handle(blob.name)
        if blob.size not in (None, found.size) or (blob.sha256 and blob.sha256.lower() != found.sha256):
            raise self._changed(blob)

    def _check_claim(self, name: str) -> None:
        """The error is final, because a claim never changes. A pause would let a bad message block its receiver."""
        if is_temporary(name) and not (self.folder and name.rpartition("/")[0] == self.folder):
            raise TerminalError(
                f"the blob {name} is temporary, and {self._lack()}. If a blob outlives its run, the handler that "
                "creates it must name it, with ctx.run(blob.keep, NAME). The outermost handler that reads a temporary "
                "blob must call ctx.use_scratch() first, and workflows and calls with an idempotency key must return "
                f"named blobs; {_GUIDE}. For a run that already has the blob, {_REPAIR}",
                code=403,
            )

    def _lack(self) -> str:
        if self.folder is None:
            return "this code runs outside a step, or in a thread that lacks the step's context variables"
        return f"this invocation has {'another' if self.folder else 'no'} scratch folder"

    def _decoded(self, blob: Handle, pieces: Iterable[bytes]) -> Iterator[bytes]:
        if self.decode is None:
            raise UsageError(f"a codec has encoded the blob {blob.name}, but this app has none")
        pending = bytearray()
        for piece in pieces:
            pending += piece
            while len(pending) >= (end := 4 + int.from_bytes(pending[:4])):
                yield self.decode(bytes(pending[4:end]))
                del pending[:end]
            if end > ENCODED_PIECE_BYTES_MAX:
                break
        if pending:
            raise self._changed(blob)

    def _changed(self, blob: Handle) -> RetryableError:
        return RetryableError(
            f"the blob {blob.name} in {self.store.url} has changed: it no longer has the size and SHA-256 that its "
            "handle records; put the original file back",
            pause=True,
        )
