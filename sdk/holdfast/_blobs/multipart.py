"""Uploads a file in parts, each with a slot of an `UploadWindow`, and aborts the upload if it fails.

Two traits of obstore shape this:

* Only `obstore.put` aborts an upload, and the iterator that it reads must not use obstore, as the source of `Blob.keep`
  does. So `put` runs in a thread of its own, and the caller's thread reads the source.
* It does not report the end of a part. But it borrows the part's memory for as long as the request lasts, so a slot is
  released when that memory is. An upload that waits for its source therefore holds none.
"""

from __future__ import annotations

import weakref
from _queue import SimpleQueue  # gevent replaces that of `queue` with one that can't connect threads.
from collections.abc import Callable, Iterable, Iterator

from holdfast._blobs.upload_window import Slot, UploadWindow
from holdfast_proto.system.native_threads import native_lock, start_thread

JOINED_BYTES_MAX = 64 * 1024
"""Pieces up to this size are copied together. Larger ones are passed on as they are."""
ABORT_SECONDS_MAX = 5.0
"""How long the error of a source, or Ctrl-C, waits for the abort. After that, the abort continues in the background."""

Buffer = memoryview | bytearray
Part = list[Buffer]


def size_of(part: Part) -> int:
    return sum(map(len, part))


def split(pieces: Iterable[bytes], part_bytes: int) -> Iterator[Part]:
    """Yield parts of exactly ``part_bytes``, and then a shorter one, which may be empty."""
    part: Part = []
    room = part_bytes
    for piece in pieces:
        start = 0
        while size := min(room, len(piece) - start):
            _append(part, memoryview(piece)[start : start + size])
            start, room = start + size, room - size
            if not room:
                yield part
                part, room = [], part_bytes
    yield part


def _append(part: Part, piece: memoryview) -> None:
    if len(piece) > JOINED_BYTES_MAX:
        part.append(piece)
    elif part and isinstance(last := part[-1], bytearray):
        last.extend(piece)
    else:
        part.append(bytearray(piece))


class MultipartUpload:
    def __init__(self, put: Callable[[Iterator[Buffer]], None], window: UploadWindow) -> None:
        """``put`` passes an iterator to `obstore.put`, with the parts' size as its ``chunk_size``."""
        self._put = put
        self._window = window
        self._parts: SimpleQueue[Part] = SimpleQueue()  # An empty part ends the file.
        self._wants_more: SimpleQueue[bool] = SimpleQueue()  # False means that `put` has ended.
        self._running = native_lock()
        self._slots: dict[Slot, weakref.ref[memoryview]] = {}
        self._error: BaseException | None = None
        self._is_given_up = False

    def start(self) -> bool:
        """Return False if no thread can start, as in an `atexit` function. Otherwise `send` must follow."""
        self._running.acquire()
        try:
            start_thread(self._run, "holdfast-upload")
        except RuntimeError:
            return False
        return True

    def send(self, parts: Iterable[Part]) -> int:
        """Send and empty the parts, and return their size. The errors of ``parts`` pass unchanged."""
        size = 0
        try:
            for part in filter(None, parts):
                size += size_of(part)
                self._parts.put(part)
                if not self._wants_more.get():
                    break
            self._parts.put([])
            self._running.acquire()
        except BaseException:
            self._is_given_up = True
            self._parts.put([])
            self._running.acquire(timeout=ABORT_SECONDS_MAX)
            raise
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # Its traceback would keep the parts in a cycle.
        return size

    def _run(self) -> None:
        try:
            self._put(self._buffers())
        except BaseException as error:  # noqa: BLE001 - `send` raises it, or has raised its cause
            self._window.forget_speed()
            self._error = None if self._is_given_up else error
        finally:
            for slot in self._slots.copy():
                self._release(slot, has_failed=True)
            self._wants_more.put(False)
            self._running.release()

    def _buffers(self) -> Iterator[Buffer]:
        while part := self._parts.get():
            yield bytearray()  # obstore now waits until this file may have another part, and notices failed ones.
            self._take_slot(part)
            if self._is_given_up:
                break
            while part:
                yield part.pop(0)
            self._wants_more.put(True)
        if self._is_given_up:
            raise InterruptedError("the upload was given up")

    def _take_slot(self, part: Part) -> None:
        slot = self._window.request(size_of(part))
        part[-1] = watched = memoryview(part[-1])
        self._slots[slot] = weakref.ref(watched, lambda _: self._release(slot, has_failed=False))
        self._window.wait(slot)

    def _release(self, slot: Slot, *, has_failed: bool) -> None:
        self._slots.pop(slot, None)
        self._window.release(slot, has_failed=has_failed)
