"""Turns what `Blob.put` is given into pieces of bytes: a path, a file, bytes, an iterator of bytes, or a value."""

from __future__ import annotations

import asyncio
import errno
import inspect
import io
import os
import sys
from _queue import SimpleQueue  # gevent replaces that of `queue` with one that can't connect threads.
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from contextvars import copy_context
from typing import Any, NamedTuple, TypeVar

from holdfast._blobs.multipart import split
from holdfast._blobs.stores import PIECE_BYTES
from holdfast._blobs.transfer import NAME_BYTES_MAX
from holdfast._blobs.values import write_value
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.steps.process.awaited_threads import StepThreads
from holdfast._values.classes.objects import is_data_class
from holdfast.errors import InvalidValue, UsageError

T = TypeVar("T")
_FED_THREADS = StepThreads("blob-streams")
"""They wait for async iterators. In a shared pool, they could occupy all the threads that those iterators need."""


class Source(NamedTuple):
    pieces: Iterator[bytes]
    """No piece is larger than `PIECE_BYTES`, on which the readers of encoded blobs rely."""
    size: int = 0
    """0 if it is unknown."""
    file_name: str = ""
    value_type: Any = None
    """None unless the content is a value."""
    supplement: bytes = b""


def open_source(content: Any, stack: ExitStack, *, is_named: bool) -> Source:
    """Raises UsageError, and OSError for a path that can't be opened."""
    kind: Any = content.__class__
    if hasattr(kind, "__fspath__"):
        if os.path.isdir(content):
            raise IsADirectoryError(
                errno.EISDIR, "Blob.put got a folder, not a file; put each file, or an archive", os.fsdecode(content)
            )
        return _from_file(stack.enter_context(open(content, "rb")))
    if issubclass(kind, bytes | bytearray | memoryview):
        return _from_file(io.BytesIO(content))
    if callable(read := getattr(content, "read", None)):
        if inspect.iscoroutinefunction(read):
            raise UsageError(f"Blob.put needs a blocking file, such as the .file of an upload, in {caller()}")
        _rewind(content)
        return _from_file(content)
    if _is_stream(content, Iterator):
        if inspect.isgenerator(content):
            _check_unused(content.gi_frame)
            stack.callback(content.close)
        return Source(_regrouped(content))
    if is_async_stream(content):
        raise UsageError(f"Blob.put got an async iterator: pass it to `await Blob.aput(...)`, in {caller()}")
    if issubclass(kind, str) and len(content) < NAME_BYTES_MAX and os.path.isfile(content):
        raise UsageError(
            f"Blob.put got a string that names a file: pass Path(...) for the file, or .encode() for the text, "
            f"in {caller()}"
        )
    if issubclass(kind, str) and 1 < len(content) < NAME_BYTES_MAX and os.sep in content and os.path.isdir(content):
        raise UsageError(
            f"Blob.put got a string that names a folder: put each file or an archive, or pass .encode() for the text, "
            f"in {caller()}"
        )
    try:
        data, supplement = write_value(content, is_named=is_named)
        return Source(_pieces(io.BytesIO(data)), value_type=kind, supplement=supplement)
    except (InvalidValue, UnicodeError) as error:
        raise UsageError(f"Blob.put can't store this value: {error}, in {caller()}") from error


def _from_file(file: Any) -> Source:
    return Source(_pieces(file), _size(file), _file_name(file))


def _rewind(file: Any) -> None:
    """A file that has just been written is at its end. A stream that has been read from has lost its start."""
    with suppress(AttributeError):  # It is a stream.
        if file.seekable():
            file.seek(0)
            return
    with suppress(AttributeError, OSError):  # A pipe does not know its position.
        if position := file.tell():
            raise UsageError(f"Blob.put got a stream of which {position:,} bytes were read already, in {caller()}")


def _file_name(file: Any) -> str:
    """An upload of Flask has the field's name in ``name``. A file that unpacks an archive has the archive's."""
    name = str(getattr(file, "name", ""))
    if file.__class__.__module__ in ("gzip", "bz2", "lzma"):
        return os.path.splitext(name)[0]
    return str(getattr(file, "filename", name))


def _pieces(file: Any) -> Iterator[bytes]:
    while (piece := file.read(PIECE_BYTES)) != b"":
        if not isinstance(piece, bytes):
            raise UsageError(f"Blob.put needs a blocking file in binary mode, in {caller()}")
        yield piece
    http = sys.modules.get("http.client")  # urllib reports a broken download only to a read of everything.
    if http is not None and isinstance(file, http.HTTPResponse) and file.length:
        raise http.IncompleteRead(b"", file.length)


def _size(file: Any) -> int:
    """Return 0 if it is unknown."""
    return os.fstat(file.fileno()).st_size if isinstance(getattr(file, "raw", None), io.FileIO) else 0


def _is_stream(content: Any, protocol: type) -> bool:
    """An iterator that is also a file or a value is stored as that."""
    kind: Any = content.__class__
    return issubclass(kind, protocol) and not is_data_class(kind) and not callable(getattr(content, "read", None))


def is_async_stream(content: Any) -> bool:
    return _is_stream(content, AsyncIterator) and not _is_stream(content, Iterator)


def _check_unused(generator_frame: object) -> None:
    """Each put closes its generator, so that a retry with the same one can't store the rest as the whole file."""
    if generator_frame is None:
        raise UsageError(f"Blob.put got a generator that was used already; create it inside the step, in {caller()}")


def _checked(chunk: Any) -> bytes:
    kind: Any = chunk.__class__
    if not issubclass(kind, bytes | bytearray | memoryview):
        raise UsageError(
            f"Blob.put got an iterator of {kind.__name__}, not of bytes: encode each item, or pass a list to store "
            f"the items as a value, in {caller()}"
        )
    return bytes(chunk)  # The iterator may fill the same buffer again.


def _regrouped(chunks: Iterator[Any]) -> Iterator[bytes]:
    return filter(None, map(b"".join, split(map(_checked, chunks), PIECE_BYTES)))


async def feed(chunks: AsyncIterator[Any], consume: Callable[[Iterator[bytes]], T]) -> T:
    """Pass the chunks to ``consume``, which blocks in a thread.

    The caller's own task iterates, because a generator's timeouts and cancel scopes belong to one task.
    """
    loop, wanted = asyncio.get_running_loop(), asyncio.Event()
    answers: SimpleQueue[bytes | None] = SimpleQueue()  # An empty piece ends the file, and None gives it up.

    def next_piece() -> bytes:
        loop.call_soon_threadsafe(wanted.set)
        if (piece := answers.get()) is None:
            raise InterruptedError("the upload was given up")
        return piece

    async with AsyncExitStack() as stack:
        if inspect.isasyncgen(chunks):
            _check_unused(chunks.ag_frame)
            stack.push_async_callback(chunks.aclose)
        consuming = loop.run_in_executor(_FED_THREADS, copy_context().run, lambda: consume(iter(next_piece, b"")))
        consuming.add_done_callback(lambda _: wanted.set())
        stack.callback(answers.put, None)
        stack.callback(consuming.cancel)
        while await wanted.wait() and not consuming.done():
            wanted.clear()
            answers.put(await _gather_piece(chunks))
        return consuming.result()


async def _gather_piece(chunks: AsyncIterator[Any]) -> bytes:
    piece = bytearray()
    with suppress(StopAsyncIteration):
        while len(piece) < PIECE_BYTES:
            piece += _checked(await anext(chunks))
    return bytes(piece)
