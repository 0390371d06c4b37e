"""Tunes glibc's allocator to reuse freed memory for the next large payload, but to retain it only for a few seconds.

glibc returns free memory at the end of the heap to the kernel, which hands it out again page by page, zero-filled. For
a payload of a megabyte, that costs more than all other processing.

Free memory in the middle of the heap, on the other hand, glibc never returns unless it is asked to. After a burst of
large payloads a process would stay at its peak size.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from typing import Any

RETAINED_BYTES_MAX = 16 * 1024 * 1024
"""Maximum amount of free memory that is retained at the end of the heap."""
MAPPED_BYTES_MIN = 8 * 1024 * 1024
"""Larger allocations are mapped separately, and returned to the kernel as soon as they are freed."""
RELEASE_INTERVAL_SECONDS = 3.0
RELEASE_TIME_SHARE_MAX = 0.005
"""Releasing blocks the event loop. Where the heap is so large that it takes long, it is done less often."""
_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3  # of <malloc.h>


def keep_freed_memory() -> None:
    """Set glibc's thresholds, unless the operator has tuned the allocator. Call it only in processes that Holdfast
    owns.
    """
    mallopt = _allocator_function("mallopt")
    if mallopt is not None:
        mallopt(_TRIM_THRESHOLD, RETAINED_BYTES_MAX)
        mallopt(_MMAP_THRESHOLD, MAPPED_BYTES_MIN)


def release_freed_memory_periodically(loop: asyncio.AbstractEventLoop) -> None:
    """Return free pages of the heap to the kernel every few seconds, for as long as ``loop`` runs."""
    malloc_trim = _allocator_function("malloc_trim")

    def release() -> None:
        started = time.thread_time()
        malloc_trim(RETAINED_BYTES_MAX)
        loop.call_later(max(RELEASE_INTERVAL_SECONDS, (time.thread_time() - started) / RELEASE_TIME_SHARE_MAX), release)

    if malloc_trim is not None:
        loop.call_later(RELEASE_INTERVAL_SECONDS, release)


def _allocator_function(name: str) -> Any:
    """Return a function of glibc's allocator, or None if there is none or the operator has tuned the allocator."""
    if sys.platform != "linux" or any(each.startswith(("MALLOC_", "GLIBC_TUNABLES")) for each in os.environ):
        return None
    import ctypes

    return getattr(ctypes.CDLL(None), name, None)
