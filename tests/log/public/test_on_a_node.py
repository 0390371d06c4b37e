"""Public logs on a real log node: restarts, reads from the WAL, and trims that free segments."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from holdfast_log import LogNode, LogOptions
from holdfast_log.public.errors import BeyondTail, NotReady, OffsetTrimmed
from holdfast_log.public.options import PublicLogOptions
from holdfast_log.public.producers import Appended
from holdfast_log.public.public_log import PublicLog
from holdfast_log.public.reader import LogReader
from holdfast_log.simulated_disk import SimulatedDisk
from holdfast_log.types import LogError, public_log_group
from tests.log.support import DIRECTORY, IDENTITY, small_options
from tests.waiting import until

LOGS = 2


class Site:
    def __init__(self, node: LogNode, logs: list[PublicLog]) -> None:
        self.node = node
        self.logs = logs
        self.wal_lock = asyncio.Lock()

    async def append(self, log: int, *records: bytes, producer: bytes = b"", sequence: int = 0) -> Sequence[Appended]:
        answer: asyncio.Future[Sequence[Appended]] = asyncio.get_running_loop().create_future()
        self.logs[log].append(producer, sequence, records, answer.set_result, answer.set_exception)
        return await answer

    async def trim(self, log: int, before_offset: int) -> None:
        answer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.logs[log].trim(before_offset, lambda: answer.set_result(None), answer.set_exception)
        await answer

    def reader(self, log: int, offset: int) -> LogReader:
        return LogReader(self.logs[log], offset, self.wal_lock)


async def open_site(disk: SimulatedDisk, options: PublicLogOptions | None = None, **log_options: int) -> Site:
    chosen: LogOptions = small_options(**log_options)
    node = await LogNode.open(DIRECTORY, identity=IDENTITY, partitions=0, public_logs=LOGS, options=chosen, disk=disk)
    loop, chosen_options = asyncio.get_running_loop(), options or PublicLogOptions()
    logs = [
        PublicLog(n, node.group(public_log_group(n)), chosen_options, disk=disk, call_soon=loop.call_soon)
        for n in range(LOGS)
    ]
    for log in logs:
        log.start()
    await node.start()
    return Site(node, logs)


def record(number: int) -> bytes:
    return b"%06d" % number * (1 + number % 20)


async def test_records_survive_a_restart_and_offsets_continue() -> None:
    disk = SimulatedDisk()
    site = await open_site(disk)
    assert await site.append(0, b"a", b"b", producer=b"p") == (Appended(0, 2, 0),)
    assert await site.append(1, b"other log") == (Appended(0, 1, 0),)
    await site.node.close()
    site = await open_site(disk)
    assert await site.reader(0, 0).next(10, 100) == [b"a", b"b"]
    assert await site.append(0, b"a", b"b", b"c", producer=b"p") == [Appended(0, 3, 0)], "the ranges are merged"
    assert await site.reader(0, 1).next(10, 100) == [b"b", b"c"]
    assert await site.reader(1, 0).next(10, 100) == [b"other log"]
    await site.node.close()


@pytest.mark.parametrize("bytes_max", [1, 50, 1_000, 100_000])
async def test_every_record_is_read_once_from_memory_or_from_the_wal(bytes_max: int) -> None:
    site = await open_site(SimulatedDisk(), PublicLogOptions(recent_bytes=2_000, read_bytes=3_000, entry_bytes=700))
    for start in range(0, 300, 3):
        await site.append(0, *(record(number) for number in range(start, start + 3)))
    for first in (0, 1, 149, 298, 299):
        reader, found = site.reader(0, first), list[bytes]()
        while records := await reader.next(50, bytes_max):
            assert len(records) == 1 or sum(map(len, records)) <= bytes_max
            assert len(records) <= 50
            found += records
        assert found == [record(number) for number in range(first, 300)]
    await site.node.close()


async def test_a_seek_needs_one_read_of_the_wal() -> None:
    site = await open_site(SimulatedDisk(), PublicLogOptions(recent_bytes=1), segment_bytes=1 << 20)
    for number in range(0, 4_000, 100):
        await site.append(0, *(b"%08d" % n * 10 for n in range(number, number + 100)))
    group, asked = site.logs[0].group, list[tuple[int, int]]()
    original = group.read

    def counting(start: int, end: int, bytes_max: int, done: object) -> None:
        asked.append((start, bytes_max))
        original(start, end, bytes_max, done)  # type: ignore[arg-type]

    group.read = counting  # type: ignore[method-assign]
    assert await site.reader(0, 3_500).next(1, 100) == [b"%08d" % 3_500 * 10]
    assert len(asked) == 1
    await site.node.close()


async def test_a_reader_at_the_tail_wakes_on_append_and_on_close() -> None:
    site = await open_site(SimulatedDisk())
    reader = site.reader(0, 0)
    waiting = asyncio.ensure_future(reader.wait())
    await asyncio.sleep(0)
    assert not waiting.done()
    await site.append(0, b"news")
    await waiting
    assert await reader.next(10, 100) == [b"news"]
    waiting = asyncio.ensure_future(reader.wait())
    await asyncio.sleep(0)
    site.logs[0].close()
    with pytest.raises(NotReady, match="stopping"):
        await waiting
    await site.node.close()


async def test_a_trim_frees_segments_and_fails_readers_before_the_trim_point() -> None:
    disk = SimulatedDisk()
    site = await open_site(disk, PublicLogOptions(recent_bytes=1))
    for number in range(100):
        await site.append(0, b"%d" % number + b"x" * 2_000, producer=b"p", sequence=number)
    slow = site.reader(0, 0)
    assert len(await slow.next(1, 1)) == 1
    segments = site.node.wal.segment_count
    await site.trim(0, 90)
    await until(lambda: site.node.wal.segment_count < segments / 2)
    with pytest.raises(OffsetTrimmed, match="the log starts at 90"):
        await slow.next(1, 1)
    with pytest.raises(BeyondTail):
        await site.reader(0, 101).next(1, 1)
    assert await site.reader(0, 100).next(1, 1) == []
    await site.node.close()
    site = await open_site(disk)
    assert site.logs[0].state.first_offset == 90
    assert await site.reader(0, 90).next(1, 10_000) == [b"90" + b"x" * 2_000]
    assert await site.append(0, b"again", producer=b"p", sequence=99) == [Appended(99, 1, 99)]
    await site.node.close()


async def test_damage_fails_the_reader_but_not_the_log() -> None:
    disk = SimulatedDisk()
    site = await open_site(disk, PublicLogOptions(recent_bytes=1))
    await site.append(0, b"needle" * 10)
    await site.append(0, b"later")
    path = next(path for path in disk.paths() if b"needle" in disk.content(path))
    disk.flip(path, disk.content(path).index(b"needle"))
    with pytest.raises(LogError, match="damaged at offset"):
        await site.reader(0, 0).next(10, 1_000)
    assert await site.append(0, b"fine") == (Appended(0, 1, 2),)
    assert await site.reader(0, 2).next(1, 100) == [b"fine"]
    await site.node.close()
