"""Tunes glibc's allocator to reuse freed memory for the next large payload, but to retain it only for a few seconds.

glibc returns free memory at the end of the heap to the kernel, which hands it out again page by page, zero-filled. For
a payload of a megabyte, that costs more than all other processing. The same goes for large allocations, which it maps
separately: a copy of 30 MB takes six times as long into fresh pages as into reused ones, and blocks the event loop.

Free memory in the middle of the heap, on the other hand, glibc never returns unless it is asked to. After a burst of
large payloads a process would stay at its peak size.

glibc also gives threads heaps of their own, called arenas. What is freed in one serves no other, and a release does not
shorten them. A node's threads take turns with large buffers, so each arena would stay at its own peak.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
import time
from typing import Any

RETAINED_BYTES_MAX = 16 * 1024 * 1024
"""The free memory that a release leaves at the end of the heap."""
REUSED_BYTES_MAX = 256 * 1024 * 1024
"""Most free memory at the end of the heap between two releases. It holds several copies of the largest value."""
RELEASE_INTERVAL_SECONDS = 3.0
BUSY_RELEASE_INTERVAL_SECONDS = 60.0
"""A busy process would need the released pages again at once, and pay a page fault for each."""
BUSY_CPU_SHARE = 0.25
RELEASE_TIME_SHARE_MAX = 0.005
"""Releasing blocks the event loop. Where the heap is so large that it takes long, it is done less often."""
GARBAGE_BYTES_MAX = 16 * 1024 * 1024
GARBAGE_SHARE_MAX = 0.25
"""Garbage is collected when the heap has grown by this much and this share, so a large heap is scanned rarely."""
_TRIM_THRESHOLD, _MMAP_MAX, _ARENA_MAX = -1, -4, -8  # of <malloc.h>


def keep_freed_memory() -> None:
    """Set glibc's thresholds, unless the operator has tuned the allocator. Call it only in processes that Holdfast
    owns.
    """
    mallopt = _allocator_function("mallopt")
    if mallopt is not None:
        mallopt(_TRIM_THRESHOLD, REUSED_BYTES_MAX)
        mallopt(_MMAP_MAX, 0)


def use_one_arena() -> None:
    """Let all threads that start from now on allocate from the main heap, unless the operator has tuned the allocator.

    Only nodes do this. An app's own native code may allocate on many cores at once, and would wait for the heap's lock.
    """
    mallopt = _allocator_function("mallopt")
    if mallopt is not None:
        mallopt(_ARENA_MAX, 1)


def release_freed_memory_periodically(loop: asyncio.AbstractEventLoop) -> None:
    """Return free pages of the heap to the kernel every few seconds, or every minute while ``loop`` is busy."""
    malloc_trim = _allocator_function("malloc_trim")

    def schedule(seconds: float, released_at: float) -> None:
        loop.call_later(seconds, check, time.thread_time() + BUSY_CPU_SHARE * seconds, released_at)

    def check(busy_cpu_seconds: float, released_at: float) -> None:
        started = time.thread_time()
        if started < busy_cpu_seconds or loop.time() >= released_at + BUSY_RELEASE_INTERVAL_SECONDS:
            malloc_trim(RETAINED_BYTES_MAX)
            released_at = loop.time()
        schedule(max(RELEASE_INTERVAL_SECONDS, (time.thread_time() - started) / RELEASE_TIME_SHARE_MAX), released_at)

    if malloc_trim is not None:
        schedule(RELEASE_INTERVAL_SECONDS, loop.time())


def collect_garbage_when_heap_grows(loop: asyncio.AbstractEventLoop) -> None:
    """Run the cycle collector whenever the allocated bytes have grown considerably. Needs glibc 2.33.

    Python schedules it by the number of objects. A refused gRPC request or a broken connection leaves a cycle of a few
    objects, which may hold a body of many megabytes.
    """
    mallinfo = _allocator_function("mallinfo2")
    if mallinfo is None:
        return
    import ctypes

    class HeapStatistics(ctypes.Structure):
        _fields_ = (("before", ctypes.c_size_t * 7), ("uordblks", ctypes.c_size_t), ("after", ctypes.c_size_t * 2))

    mallinfo.restype = HeapStatistics

    def check(lowest_bytes: int) -> None:
        started, allocated_bytes = time.thread_time(), mallinfo().uordblks
        if allocated_bytes - lowest_bytes > max(GARBAGE_BYTES_MAX, GARBAGE_SHARE_MAX * lowest_bytes):
            gc.collect()
            lowest_bytes = allocated_bytes = mallinfo().uordblks
        seconds = max(RELEASE_INTERVAL_SECONDS, (time.thread_time() - started) / RELEASE_TIME_SHARE_MAX)
        loop.call_later(seconds, check, min(lowest_bytes, allocated_bytes))

    check(mallinfo().uordblks)


def _allocator_function(name: str) -> Any:
    """Return a function of glibc's allocator, or None if there is none or the operator has tuned the allocator."""
    if sys.platform != "linux" or any(each.startswith(("MALLOC_", "GLIBC_TUNABLES")) for each in os.environ):
        return None
    import ctypes

    return getattr(ctypes.CDLL(None), name, None)
