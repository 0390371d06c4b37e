"""Multiplies the partitions in the data directory that a restore or a recovery is filling.

`machine.repartition` describes the steps; this module has the directories. One parent is divided at a time, into
``partitions.new/``, and then deleted, so the disk needs space for all tables and one more partition. Memory is bounded
by the changes that are not yet written back.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from itertools import accumulate
from pathlib import Path

from holdfast_cluster.core.config.config import PARTITIONS_MAX
from holdfast_log.runtime.disk import FileDisk
from holdfast_partition_processor.machine.repartition import deliver_messages, rewrite_rows
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.division import Family, MisplacedRow
from holdfast_partition_processor.model.command import FIRST_FORMAT
from holdfast_partition_processor.tables.errors import WrongStore
from holdfast_partition_processor.tables.file_division import copy_rows
from holdfast_partition_processor.tables.store import LmdbStore, StoreOptions
from holdfast_partition_processor.tables.store_file import StoreFile

PENDING_BYTES_MAX = 64 * 1024 * 1024
"""Changes that all open partitions together hold in memory before they are written back."""
ROWS_PER_REPORT = 8_192
"""After this many rows the progress is reported, and the parent's pages that were read are unmapped."""
_OPTIONS = StoreOptions()


def count_problem(partitions: int, wanted: int) -> str:
    """Return why a cluster with this many partitions can't get the ``wanted`` number; empty if it can."""
    if partitions <= wanted <= PARTITIONS_MAX and wanted % partitions == 0:
        return ""
    below = min(wanted, PARTITIONS_MAX) // partitions * partitions
    nearest = {max(below, 2 * partitions), max(below + partitions, 3 * partitions if below < 2 * partitions else 0)}
    choices = " or ".join(str(each) for each in sorted(nearest) if each <= PARTITIONS_MAX)
    if wanted < partitions:
        cause = "partitions can't be merged"
    elif wanted > PARTITIONS_MAX:
        cause = f"the limit is {PARTITIONS_MAX}"
    else:
        cause = "each is cut into equal parts"
    advice = f"choose a multiple of {partitions}, such as {choices}" if choices else "no multiple is within the limit"
    return f"the cluster has {partitions} partitions, and {cause}; {advice}"


async def repartition(
    directory: Path,
    parents: Sequence[LmdbStore],
    partitions: int,
    *,
    index: int,
    now_ms: int,
    progress: Callable[[str], None],
) -> int:
    """Replace the tables in ``directory`` by those of more partitions, and return the index of their last entry.

    ``parents`` are those tables, written back at ``index``. They are closed unless their number stays the same. It
    blocks the event loop. Raises StoreError or OSError.
    """
    if partitions == len(parents):
        return index
    # The messages arrive at the time of the cut. Files of early releases don't record it.
    index = await _deliver(parents, index, max(parent.time_ms for parent in parents) or now_ms, progress)
    old, new = directory / "partitions", directory / "partitions.new"
    new.mkdir()
    for number, parent in enumerate(parents):
        await parent.close()
        await _divide(old / str(number), new, Family(number, len(parents), partitions), index, progress)
        shutil.rmtree(old / str(number))
    old.rmdir()
    new.rename(old)
    FileDisk().sync_directory(str(directory))
    return index


async def _deliver(parents: Sequence[LmdbStore], first_index: int, now_ms: int, progress: Callable[[str], None]) -> int:
    index = first_index
    for index in deliver_messages(parents, first_index, now_ms):
        progress(f"delivered {index - first_index:,} messages between partitions")
        if sum(parent.pending_bytes for parent in parents) > PENDING_BYTES_MAX:
            for parent in parents:
                await parent.flush(index)
    for parent in parents:
        if index > first_index:
            parent.time_ms = now_ms
        await parent.flush(index)
    return index


async def _divide(old: Path, new: Path, family: Family, index: int, progress: Callable[[str], None]) -> None:
    """Write the children of the parent in ``old`` into directories below ``new``."""
    step = f"dividing partition {family.parent} of {family.partitions // family.factor}"
    progress(step)
    file = StoreFile.open(old, family.parent, _OPTIONS.map_bytes_initial)
    parent = LmdbStore(file, _OPTIONS, executor=None)

    async def report(rows: int) -> None:
        progress(f"{step}: {rows:,} rows")
        await asyncio.sleep(0)  # Lets Ctrl-C cancel the task.

    try:
        rows = 0
        with ExitStack() as stack:
            files = {number: stack.enter_context(closing(_new_file(new, number))) for number in family.children}
            for rows in accumulate(copy_rows(file, parent, family, files)):
                await report(rows)
            for child in files.values():
                child.sync()
        await _rewrite(parent, family, new, index, lambda more: report(rows + more))
    except MisplacedRow as error:
        raise WrongStore(str(error)) from error
    finally:
        await parent.close()


def _new_file(directory: Path, partition: int) -> StoreFile:
    return StoreFile.open(directory / str(partition), partition, _OPTIONS.map_bytes_initial, sync=False)


async def _rewrite(
    parent: LmdbStore, family: Family, directory: Path, index: int, report: Callable[[int], Awaitable[None]]
) -> None:
    """Add the rows that are not copied, and give the children's files their format, index and time."""
    async with AsyncExitStack() as stack:
        writer = stack.enter_context(ThreadPoolExecutor(1, thread_name_prefix="repartition"))
        children: dict[int, LmdbStore] = {}
        for number in family.children:
            children[number] = child = LmdbStore.open(directory / str(number), partition=number, executor=writer)
            stack.push_async_callback(child.close)
            child.time_ms = parent.time_ms
            child.put(t.META, b"", t.FORMAT, parent.get(t.META, b"", t.FORMAT) or FIRST_FORMAT)
        for rows, number in enumerate(rewrite_rows(parent, family, children), 1):
            if children[number].pending_bytes > PENDING_BYTES_MAX // family.factor:
                await children[number].flush(index)
                parent.unmap_pages()
            if rows % ROWS_PER_REPORT == 0:
                parent.unmap_pages()
                await report(rows)
        for child in children.values():
            await child.flush(index)
