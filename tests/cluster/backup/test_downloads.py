"""A restore's parallel reads: how many run at once, what they hold, and what a failing or hung store does to them."""

import asyncio
import os
import threading
from collections import Counter
from contextlib import closing, contextmanager

import pytest

from holdfast_cluster.core.backup import chunk_stream, downloads
from holdfast_cluster.core.backup.archive import OBJECT_BYTES_MAX, Archive, Manifest, open_store
from holdfast_cluster.core.backup.chunk_stream import AHEAD_BYTES_MAX, SMALL_BYTES, read_chunks
from holdfast_cluster.core.backup.downloads import LARGE, SLOTS_MAX, SMALL, Downloads
from holdfast_cluster.core.backup.object_store import Listed, StoreUnavailable
from holdfast_cluster.core.backup.record import Chain, Record, RecordedGroup, add_record
from holdfast_cluster.core.backup.restore import restore
from holdfast_cluster.core.config.loading import load
from holdfast_partition_processor.tables.store import LmdbStore
from tests.cluster.backup.built_archive import BuiltArchive, time_of
from tests.cluster.backup.fake_cloud import FakeCloud, fake_cloud, isolate
from tests.cluster.backup.test_restore_guards import Restoring, call
from tests.waiting import SECONDS_MAX


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(downloads, "RETRY_SECONDS", (0, 0))
    monkeypatch.setattr(downloads, "CLOSE_SECONDS", 0)


@pytest.fixture
def pool():
    with closing(Downloads()) as pool:
        yield pool


@pytest.fixture
async def archive(tmp_path):
    """Partition 1 has 20 chunks, each with one call."""
    archive = Restoring(tmp_path / "archive")
    for partition in (0, 1):
        archive.add_snapshot(partition, 0, await archive.tables(partition, 0))
    for index in range(1, 21):
        archive.add_entries(1, index, call(index))
    return archive


def before_chunks(archive, action):
    """Call ``action`` with the first index and the size limit of each chunk that is read."""
    read = archive.store.read

    def intercepted(key, bytes_max):
        if "/log/" in key:
            action(int(key.rpartition("/")[2]), bytes_max)
        return read(key, bytes_max)

    archive.store.read = intercepted


@contextmanager
def held(pool, slots):
    """Start more requests than can run, and yield the number that do."""
    release = threading.Event()
    attempts = [pool.start(release.wait, slots) for _ in range(SLOTS_MAX + 1)]
    try:
        yield sum(attempt.running() for attempt in attempts)
    finally:
        release.set()
    for attempt in attempts:
        attempt.result(SECONDS_MAX)


def refuse(*_):
    raise StoreUnavailable("503 SlowDown")


async def restore_with(archive, progress, until_ms=None):
    settings = {"node.data_dir": str(archive.directory.parent / "new"), "node.partitions": 2}
    return await restore(archive, load(env={}, overrides=settings | {"log.segment_size": "1MiB"}), until_ms, progress)


# ---------------------------------------------------------------- how many at once


@pytest.mark.parametrize(("slots", "at_once"), [(SMALL, 64), (LARGE, 8)])
def test_many_small_requests_run_at_once_but_few_large_ones(pool, slots, at_once):
    with held(pool, slots) as running:
        assert running == at_once


def test_the_cloud_client_has_64_chunks_under_way(tmp_path, pool, monkeypatch):
    built, together = BuiltArchive(tmp_path), threading.Barrier(SLOTS_MAX, timeout=SECONDS_MAX)
    keys = [built.add_entries(0, index, b"") for index in range(1, SLOTS_MAX + 1)]
    monkeypatch.setattr(FakeCloud, "request_queue_size", SLOTS_MAX)

    def wait_for_the_others(request):
        if request.key:
            together.wait()

    with fake_cloud() as cloud:
        isolate(monkeypatch, AWS_ENDPOINT_URL=cloud.url, AWS_ACCESS_KEY_ID="dummy", AWS_SECRET_ACCESS_KEY="dummy")
        cloud.objects, cloud.intercept = {key: (tmp_path / key).read_bytes() for key in keys}, wait_for_the_others
        chunks = read_chunks(Archive(open_store("s3://bucket")).group(0), 1, pool, AHEAD_BYTES_MAX)
        assert [download().last for _, download in chunks] == list(range(1, SLOTS_MAX + 1))


async def test_a_restore_reads_the_chunks_of_one_partition_together(archive):
    together = threading.Barrier(20, timeout=SECONDS_MAX)
    before_chunks(archive, lambda *_: together.wait())
    await archive.restore()
    assert await archive.calls() == list(range(1, 21))


def test_failures_at_one_time_halve_the_requests_once_and_successes_bring_them_back(pool):
    together = threading.Barrier(SLOTS_MAX, timeout=SECONDS_MAX)
    for attempt in [pool.start(lambda: refuse(together.wait()), SMALL) for _ in range(SLOTS_MAX)]:
        attempt.exception(SECONDS_MAX)
    pool.call(int, downloads.ALONE)
    with held(pool, LARGE) as running:
        assert running == 4
    for _ in range(SLOTS_MAX**2 // 2):
        pool.call(int)
    with held(pool, LARGE) as running:
        assert running >= 7


# ---------------------------------------------------------------- memory


@pytest.mark.parametrize(("size", "ahead"), [(1, SLOTS_MAX), (2**20, 4), (2**30, 1)])
def test_the_chunks_that_are_read_ahead_are_limited_in_number_and_in_bytes(tmp_path, pool, monkeypatch, size, ahead):
    archive, started, start = BuiltArchive(tmp_path), [], pool.start
    archive.store.objects = lambda *_: (Listed(archive.group(0).chunk_key(first), size) for first in range(1, 200))
    monkeypatch.setattr(pool, "start", lambda work, slots: started.append(slots) or start(work, slots))
    next(read_chunks(archive.group(0), 1, pool, 4 * 2**20))
    assert started == [SMALL if size == 1 else LARGE] * ahead


def test_a_chunk_that_is_larger_than_listed_is_read_only_in_its_turn(tmp_path, pool):
    archive, payload, limits = BuiltArchive(tmp_path), os.urandom(2 * SMALL_BYTES), []
    keys = [archive.add_entries(0, first, payload) for first in (1, 2, 3)]
    archive.store.objects = lambda *_: (Listed(key, 10) for key in keys)
    before_chunks(archive, lambda first, bytes_max: limits.append((first, bytes_max)))
    chunks = read_chunks(archive.group(0), 1, pool, AHEAD_BYTES_MAX)
    assert next(chunks)[1]().entries[0].payload == payload
    pool.call(int, downloads.ALONE)
    assert sorted(limits) == [(1, SMALL_BYTES), (1, OBJECT_BYTES_MAX), (2, SMALL_BYTES), (3, SMALL_BYTES)]


# ---------------------------------------------------------------- failures


def test_a_failed_request_is_repeated_with_nothing_beside_it():
    release = threading.Event()
    with closing(Downloads(while_waiting=release.set)) as pool:
        other, failed = pool.start(release.wait, SMALL), pool.start(refuse, SMALL)
        failed.exception(SECONDS_MAX)
        assert pool.finish(failed, lambda: (other.done(), pool.start(int, SMALL).running())) == (True, False)


async def test_a_restore_survives_a_store_that_throttles_each_chunk_several_times(archive):
    attempts = Counter()

    def throttle(first, _):
        attempts[first] += 1
        if attempts[first] <= 3:
            refuse()

    before_chunks(archive, throttle)
    await archive.restore()
    assert await archive.calls() == list(range(1, 21))


@pytest.mark.parametrize(("patience", "attempts"), [(SECONDS_MAX, 4), (0, 2)])
async def test_a_store_that_keeps_failing_ends_the_restore_with_its_error(archive, monkeypatch, patience, attempts):
    monkeypatch.setattr(downloads, "PATIENCE_SECONDS", patience)
    firsts = []
    before_chunks(archive, lambda first, _: refuse(firsts.append(first)))
    with pytest.raises(StoreUnavailable, match="SlowDown"):
        await archive.restore()
    assert (firsts.count(1), (archive.data_dir / "partitions").exists()) == (attempts, False)


async def test_the_failure_of_a_chunk_after_the_requested_time_does_not_count(archive):
    before_chunks(archive, lambda first, _: first > 10 and refuse())
    await archive.restore(until_ms=time_of(5))
    assert await archive.calls() == [1, 2, 3, 4, 5]


async def test_a_listing_that_fails_within_a_page_skips_and_repeats_no_chunk(archive, pool, monkeypatch):
    monkeypatch.setattr(chunk_stream, "LISTED_AT_ONCE", 4)
    objects = archive.store.objects

    def failing_after_six(folder, after):
        for number, listed in enumerate(objects(folder, after)):
            yield listed if number < 6 else refuse()

    archive.store.objects = failing_after_six
    assert [first for first, _ in read_chunks(archive.group(1), 1, pool, AHEAD_BYTES_MAX)] == list(range(1, 21))


async def test_ctrl_c_ends_a_restore_from_a_hung_store_and_closes_its_tables(archive, monkeypatch):
    hangs, release, closed, close = threading.Event(), threading.Event(), [], LmdbStore.close

    async def note_close(store):
        await close(store)
        closed.append(store)

    monkeypatch.setattr(LmdbStore, "close", note_close)
    before_chunks(archive, lambda *_: (hangs.set(), release.wait(SECONDS_MAX) or release.set()))
    # On Ctrl-C, `asyncio.run` cancels its task in the same way: while that task is running.
    restoring = asyncio.create_task(restore_with(archive, lambda text: hangs.is_set() and restoring.cancel()))
    await asyncio.wait([restoring])
    assert (restoring.cancelled(), release.is_set(), len(closed)) == (True, False, 2)
    assert not (archive.directory.parent / "new" / "partitions").exists()
    release.set()


# ---------------------------------------------------------------- progress


@pytest.mark.parametrize(("until_ms", "share"), [(None, "50%"), (time_of(258), "100%")])
async def test_progress_says_how_much_of_the_log_is_replayed(archive, until_ms, share):
    archive.add_entries(1, 21, *map(call, range(21, 515)))
    groups = {
        number: RecordedGroup(last, Chain(archive.group(number).snapshots()[0], 1, last, chunks))
        for number, last, chunks in ((0, 0, 0), (1, 514, 21))
    }
    add_record(archive, Record(time_of(514), 1, groups, Manifest("old", 2)))
    texts = []
    await restore_with(archive, texts.append, until_ms)
    assert next(text for text in texts if text.startswith("replayed 256 ")).endswith(f"(about {share})")
