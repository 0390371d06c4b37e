"""A snapshot download yields the exact file or fails, despite lost chunks, broken connections and crashes."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable

import pytest

from holdfast_log.network.messages import CHUNK_BYTES, SnapshotChunk
from holdfast_log.node.snapshot_files import (
    SnapshotCopy,
    SnapshotDamaged,
    SnapshotFetch,
    measure,
)
from holdfast_log.node.snapshot_window import TIMEOUT_TICKS, WINDOW_CHUNKS_MAX, SnapshotWindow
from holdfast_log.raft.membership import Configuration, SnapshotMeta
from holdfast_log.runtime.files import read_file, write_file
from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulated_disk import SimulatedDisk, keep_some_sectors

SIZE = 3 * CHUNK_BYTES + 1000
CONTENT = random.Random(1).randbytes(SIZE)
OUTGOING, INCOMING = "/snapshots/out", "/snapshots/in"


class Sender:
    def __init__(self, content: bytes = CONTENT) -> None:
        self.disk = SimulatedDisk()
        write_file(self.disk, OUTGOING, content)
        handle, size, checksums = measure(self.disk, OUTGOING)
        meta = SnapshotMeta(9, 2, Configuration.of("abc"), size)
        self.copy = SnapshotCopy(meta, OUTGOING, handle, checksums)

    def chunk(self, offset: int) -> SnapshotChunk:
        content, size = self.copy.read(self.disk, offset), self.copy.meta.size
        checksum = self.copy.checksums[offset // CHUNK_BYTES]
        return SnapshotChunk("a", "b", 1, 9, offset, size, content, checksum)


class Receiver:
    """Runs a download; tests replace ``answer`` to simulate the network."""

    def __init__(self, disk: SimulatedDisk, sender: Sender, *, job_seconds: float = 0.0) -> None:
        self.asked: list[int] = []
        self.ended: list[BaseException | None] = []
        self.time = VirtualTime(lambda worker: job_seconds)
        self.answer: Callable[[int], SnapshotChunk | None] = sender.chunk
        submit = self.time.worker("snapshots").submit
        self.window = SnapshotWindow()
        self.fetch = self.window.fetches[0] = SnapshotFetch(
            disk,
            submit,
            INCOMING,
            sender.copy.meta,
            ask=self._ask,
            progressed=self.window.fill,
            ended=self.ended.append,
        )
        self.fetch.start()

    def _ask(self, offset: int) -> None:
        self.asked.append(offset)
        self.time.call_later(0.01, lambda: self._arrive(offset))

    def _arrive(self, offset: int) -> None:
        chunk = self.answer(offset)
        if chunk is not None:
            self.window.chunk_arrived()
            self.fetch.take(chunk)

    def run(self, ticks: int = 0) -> None:
        self.time.run(1.0)
        for _ in range(ticks):
            if self.window.tick():
                self.window.ask_again()
            self.time.run(0.05)


@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 40 * CHUNK_BYTES])
def test_a_snapshot_of_any_size_arrives_and_is_durable(size: int) -> None:
    content = random.Random(size).randbytes(size)
    disk = SimulatedDisk()
    receiver = Receiver(disk, Sender(content))
    receiver.run()
    assert receiver.ended == [None]
    disk.crash()
    assert read_file(disk, INCOMING) == content


def test_the_window_grows_while_chunks_arrive_up_to_its_limit() -> None:
    sender = Sender(bytes(80 * CHUNK_BYTES))
    receiver = Receiver(SimulatedDisk(), sender)
    receiver.answer = lambda offset: sender.chunk(offset) if offset < 40 * CHUNK_BYTES else None
    receiver.run()
    assert len(receiver.asked) == 40 + WINDOW_CHUNKS_MAX


def test_a_gap_is_requested_again_at_once() -> None:
    sender = Sender()
    receiver = Receiver(SimulatedDisk(), sender)
    receiver.answer = lambda offset: sender.chunk(offset) if offset or receiver.asked.count(0) > 1 else None
    receiver.run()
    assert receiver.ended == [None]


def test_download_tolerates_lost_duplicated_and_reordered_chunks() -> None:
    rng = random.Random(5)
    disk, sender = SimulatedDisk(), Sender()
    receiver = Receiver(disk, sender)

    def answer(offset: int) -> SnapshotChunk | None:
        for _ in range(rng.randrange(3)):
            receiver.fetch.take(sender.chunk(rng.randrange(SIZE // CHUNK_BYTES) * CHUNK_BYTES))
        return sender.chunk(offset) if rng.random() < 0.5 else None

    receiver.answer = answer
    for _ in range(TIMEOUT_TICKS * 15):
        receiver.run(ticks=1)
    assert receiver.ended == [None]
    assert read_file(disk, INCOMING) == CONTENT


def test_download_resumes_after_an_interruption() -> None:
    disk, sender = SimulatedDisk(), Sender()
    first = Receiver(disk, sender)
    first.answer = lambda offset: sender.chunk(offset) if offset < 2 * CHUNK_BYTES else None
    first.run()
    first.fetch.cancel()
    second = Receiver(disk, sender)
    second.run()
    assert (first.ended, second.ended) == ([], [None])
    assert second.fetch.resumed_at == 2 * CHUNK_BYTES
    assert second.asked == [2 * CHUNK_BYTES, 3 * CHUNK_BYTES]
    assert read_file(disk, INCOMING) == CONTENT


@pytest.mark.parametrize("seed", range(20))
def test_download_repairs_any_partial_file_left_by_a_crash(seed: int) -> None:
    rng = random.Random(seed)
    disk, sender = SimulatedDisk(), Sender()
    for _ in range(4):
        receiver = Receiver(disk, sender)
        receiver.time.run(rng.random() * 0.05)
        disk.crash(keep_some_sectors(rng), keep_names=rng.random() < 0.7)
    last = Receiver(disk, sender)
    last.run()
    assert last.ended == [None]
    assert read_file(disk, INCOMING) == CONTENT


def test_a_partial_file_from_another_copy_is_detected_and_replaced() -> None:
    """Another leader's snapshot of the same index may have different bytes."""
    disk = SimulatedDisk()
    write_file(disk, INCOMING, random.Random(2).randbytes(2 * CHUNK_BYTES + 50))
    receiver = Receiver(disk, Sender())
    receiver.run()
    assert receiver.fetch.resumed_at == 0
    assert receiver.ended == [None]
    assert read_file(disk, INCOMING) == CONTENT


def test_a_corrupted_complete_file_is_downloaded_again() -> None:
    disk = SimulatedDisk()
    write_file(disk, INCOMING, CONTENT)
    disk.flip(INCOMING, 1234)
    receiver = Receiver(disk, Sender())
    receiver.run()
    assert receiver.ended == [None]
    assert read_file(disk, INCOMING) == CONTENT


def test_a_chunk_with_a_wrong_checksum_ends_the_fetch() -> None:
    sender = Sender()
    receiver = Receiver(SimulatedDisk(), sender)

    def answer(offset: int) -> SnapshotChunk:
        chunk = sender.chunk(offset)
        content = chunk.content[:-1] + bytes([chunk.content[-1] ^ 1])
        return SnapshotChunk("a", "b", 1, 9, offset, chunk.size, content, chunk.checksum)

    receiver.answer = answer
    receiver.run()
    [error] = receiver.ended
    assert isinstance(error, SnapshotDamaged)


def test_a_chunk_of_the_wrong_size_ends_the_fetch() -> None:
    receiver = Receiver(SimulatedDisk(), Sender())
    receiver.answer = lambda offset: SnapshotChunk("a", "b", 1, 9, offset, SIZE, b"short", 0)
    receiver.run()
    assert "has the wrong size" in str(receiver.ended[0])


def test_a_refusal_ends_the_fetch_with_its_reason() -> None:
    receiver = Receiver(SimulatedDisk(), Sender())
    receiver.answer = lambda offset: SnapshotChunk("a", "b", 1, 9, offset, 0, b"", 0, "it was replaced by snapshot 12")
    receiver.run()
    assert [str(error) for error in receiver.ended] == ["it was replaced by snapshot 12"]


def test_unanswered_requests_are_repeated_ever_more_rarely() -> None:
    receiver = Receiver(SimulatedDisk(), Sender())
    receiver.answer = lambda offset: None
    receiver.run(ticks=(1 + 2 + 4) * TIMEOUT_TICKS)
    assert receiver.ended == []
    assert receiver.asked == [0, CHUNK_BYTES] * 4


def test_a_slow_local_worker_does_not_time_out_the_download() -> None:
    """All groups share the worker, which may be checksumming other snapshots."""
    disk, content = SimulatedDisk(), bytes(12 * CHUNK_BYTES)
    receiver = Receiver(disk, Sender(content), job_seconds=10.0)
    receiver.run(ticks=3_000)
    assert receiver.ended == [None]
    assert read_file(disk, INCOMING) == content


@pytest.mark.parametrize("call", ["pwritev", "fdatasync", "create"])
def test_a_disk_error_ends_the_fetch(call: str) -> None:
    disk = SimulatedDisk()
    disk.fail_next(call, errno.ENOSPC)
    receiver = Receiver(disk, Sender())
    receiver.run()
    [error] = receiver.ended
    assert isinstance(error, OSError)


def test_the_sender_does_not_serve_a_corrupted_chunk() -> None:
    sender = Sender()
    sender.disk.flip(OUTGOING, CHUNK_BYTES + 5)
    sender.chunk(0)
    with pytest.raises(SnapshotDamaged, match=f"damaged at offset {CHUNK_BYTES}"):
        sender.chunk(CHUNK_BYTES)
