"""A backup in a distant bucket: the worst case of a restore, the lag, and the requests of a month.

The bucket is a stand-in on this machine that delays every request. A node backs up to it while it runs a task.

restore   The worst case is a disaster just before the next snapshots, after a trickle of jobs: each partition has
          uploaded a small object every 2 s for --hours. The archive is that of a real node, which runs one job; that
          job's log entries are then repeated under new ids. The rows give the duration, CPU time and peak memory of
          `holdfast restore`, and the most requests that it made at once. Every job must be complete in its result.
verify    The duration of `holdfast backup verify` for the same archive.
lag       The greatest age of the archive's record during --seconds of jobs, and the requests in that time, scaled to
          30 days. They leave out the audits, which run every ten minutes, unless --seconds is longer than that.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import random
import re
import resource
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import msgspec
from msgspec.structs import replace

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.apps.tasks import as_task
from benchmarks.faults.backup import HOLDFAST, SECONDS_MAX, measure_command
from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.report import Row
from benchmarks.harness.work_directory import work_directory
from benchmarks.systems.distant_bucket import URL, Bucket, distant_bucket
from holdfast import SyncClient
from holdfast_cluster.cli.node.restore import find_archive
from holdfast_cluster.core.backup.archive import Archive, ArchivedEntry, Chunk, GroupArchive, seal
from holdfast_cluster.core.backup.record import Record, RecordedGroup, newest_record
from holdfast_cluster.core.config.config import BackupConfig
from holdfast_log.types import EntryKind
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import partition_of_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.tables.store import LmdbStore

DEFAULTS = BackupConfig()
HOUR_MS = 3_600_000
MONTH_SECONDS = 30 * 86_400
SAMPLE_SECONDS = 0.25

Job = list[c.Invoke | c.Effects]
"""The commands of one job. At a low rate, each has a log entry of its own."""


@contextmanager
def node(directory: Path, prefix: str, options: argparse.Namespace, *settings: str) -> Iterator[Cluster]:
    directory.mkdir()
    settings = (f"backup.url={URL}/{prefix}", f"node.partitions={options.partitions}", *settings)
    with serving("benchmarks.apps.tasks", directory, [Machine()], settings=settings) as (cluster, _):
        os.environ["HOLDFAST_ADDRESS"] = cluster.grpc[0]
        yield cluster


def flush() -> None:
    subprocess.run([HOLDFAST, "backup", "now"], check=True, capture_output=True)


def slow_down(bucket: Bucket, latency_ms: float, options: argparse.Namespace) -> None:
    bucket.latency_seconds, bucket.bytes_per_second = latency_ms / 1_000, options.mbits * 1_000_000 / 8
    bucket.at_once_max, bucket.most_at_once = options.throttle, 0
    bucket.requests.clear()


# ---------------------------------------------------------------- the worst case of a restore


def recorded_job(archive: Archive, partitions: int) -> Job:
    groups = map(archive.group, range(partitions))
    entries = (entry for group in groups for first, _ in group.chunks() for entry in group.chunk(first).entries)
    batches = (decode_batch(entry.payload) for entry in entries if entry.kind is EntryKind.NORMAL)
    return [command for batch in batches for command in batch.commands if isinstance(command, c.Invoke | c.Effects)]


class GrowingLog:
    """Continues the archived log of a partition."""

    def __init__(self, group: GroupArchive, objects: dict[str, bytes]) -> None:
        self._last = group.chunk(max(group.chunks())[0])
        self._group, self._objects = group, objects
        self._entries: list[ArchivedEntry] = []
        self._times: list[tuple[int, int]] = []
        self.index, self.chunks = self._last.last, 0

    def run(self, job: Job, id: bytes, time_ms: int) -> None:
        incarnation = self.index + 1
        for command in job:
            fields = {"incarnation": incarnation} if isinstance(command, c.Effects) else {"request": incarnation}
            payload = encode_batch(time_ms, [replace(command, id=id, **fields)])
            self._entries.append(ArchivedEntry(self._last.entries[-1].term, EntryKind.NORMAL, payload))
        self.index += len(job)
        self._times.append((self.index, time_ms))

    def upload(self) -> None:
        if self._entries:
            chunk = Chunk(self._last.last + 1, self.index, self._last.gapless_after, self._entries, self._times)
            key = self._group.chunk_key(chunk.first)
            self._objects[key] = seal(key, msgspec.msgpack.encode(chunk))
            self._last, self._entries, self._times, self.chunks = chunk, [], [], self.chunks + 1


def repeat_job(archive: Archive, options: argparse.Namespace) -> tuple[dict[str, bytes], int]:
    """Return the objects that continue the archive for ``options.hours``, and the number of their jobs."""
    record, job, rng = newest_record(archive)[0], recorded_job(archive, options.partitions), random.Random(0)
    assert record is not None
    objects, groups = dict[str, bytes](), dict(record.groups)
    logs = [GrowingLog(archive.group(number), objects) for number in range(options.partitions)]
    jobs, time_ms = round(options.hours * 3_600 * options.rate), record.time_ms
    for number in range(jobs):
        time_ms, before_ms = record.time_ms + round(1_000 * (number + 1) / options.rate), time_ms
        id = b""
        while not id or partition_of_id(id, len(logs)) != number % len(logs):  # No partition skips an upload.
            id = rng.randbytes(8) + time_ms.to_bytes(6, "big") + bytes(2) + rng.randbytes(8)
        logs[number % len(logs)].run(job, id, time_ms)
        if time_ms // DEFAULTS.interval_ms > before_ms // DEFAULTS.interval_ms or number == jobs - 1:
            for log in logs:
                log.upload()
    for number, log in enumerate(logs):
        chain = groups[number].chain
        groups[number] = RecordedGroup(log.index, replace(chain, last=log.index, chunks=chain.chunks + log.chunks))
    record = Record(time_ms, record.restorable_from_ms, groups, record.manifest)
    return objects | {record.key: seal(record.key, msgspec.msgpack.encode(record))}, jobs


async def completed_jobs(data_dir: Path, partitions: int) -> int:
    count = 0
    for number in range(partitions):
        store = LmdbStore.open(data_dir / "partitions" / str(number), partition=number)
        count += sum(row.status is Status.COMPLETED and not row.failure for _, row in store.scan(t.INVOCATIONS, b""))
        await store.close()
    return count


def measure_with_cpu(*arguments: str) -> tuple[float, float, float]:
    """In a process without other children, return the duration, the peak memory and the CPU seconds of a command."""
    seconds, peak_mib = measure_command(*arguments)
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return seconds, peak_mib, round(usage.ru_utime + usage.ru_stime, 2)


def measure(*arguments: str) -> tuple[float, float, float]:
    """Start the command from a new process, since a child's peak memory includes that of its parent: the bucket."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(measure_with_cpu, *arguments).result()


def restore_rows(directory: Path, bucket: Bucket, options: argparse.Namespace) -> Iterator[Row]:
    with node(directory / "old", "old", options):
        flush()
        as_task.send(1, "Welcome").result()
        flush()
    archive = find_archive(f"{URL}/old")
    objects, jobs = repeat_job(archive, options)
    bucket.fill({f"{archive.url.removeprefix(f'{URL}/')}/{key}": stored for key, stored in objects.items()})
    count, target = len(objects), "130,000 in < 600 s"
    yield Row("archive", count, round(sum(map(len, objects.values())) / count), "bytes an object")
    if "restore" in options.rows:
        slow_down(bucket, options.restore_ms, options)
        seconds, peak_mib, cpu_seconds = measure("restore", archive.url, "--data-dir", str(directory / "new"))
        if (found := asyncio.run(completed_jobs(directory / "new", options.partitions))) != jobs + 1:
            raise RuntimeError(f"the restore has {found:,} completed jobs instead of {jobs + 1:,}")
        yield Row("restore", count, seconds, "s", target)
        yield Row("restore CPU", count, cpu_seconds, "s")
        yield Row("restore memory", count, peak_mib, "MiB")
        yield Row("restore requests", bucket.requests.total(), bucket.most_at_once, "at once")
    if "verify" in options.rows:
        slow_down(bucket, options.restore_ms, options)
        yield Row("verify", count, measure("backup", "verify", archive.url)[0], "s", target)


# ---------------------------------------------------------------- the lag and the requests


def lag_seconds(cluster: Cluster) -> float:
    """Read the metric, because a request for the backup's status would make the node list the archive."""
    with urllib.request.urlopen(f"http://{cluster.admin[0]}/metrics", timeout=SECONDS_MAX) as response:
        return max(map(float, re.findall(rb"(?m)^holdfast_backup_lag_seconds\S* (\S+)", response.read())))


def lag_rows(directory: Path, bucket: Bucket, options: argparse.Namespace) -> Iterator[Row]:
    bucket.latency_seconds = 0
    with (
        node(directory / "live", "live", options, *options.set) as cluster,
        SyncClient() as client,
    ):
        flush()
        slow_down(bucket, options.lag_ms, options)
        rng, started, jobs, lag = random.Random(0), time.monotonic(), 0, 0.0
        while (seconds := time.monotonic() - started) < options.seconds:
            while jobs < seconds * options.rate and time.monotonic() - started < options.seconds:
                client.send(as_task, jobs, rng.randbytes(options.job_bytes // 2).hex())
                jobs += 1
            time.sleep(SAMPLE_SECONDS)
            lag = max(lag, lag_seconds(cluster))
        requests = bucket.requests.copy()
    yield Row("lag", jobs, lag, "s", "< 30 s")
    for kind in ("PUT", "LIST", "GET"):
        yield Row(kind, requests[kind], round(requests[kind] * MONTH_SECONDS / seconds / 1e6, 2), "million a month")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add, rows, hours = parser.add_argument, ["restore", "verify", "lag"], DEFAULTS.snapshot_interval_ms / HOUR_MS
    add("--json", action="store_true", help="one JSON object per row on standard output")
    add("--rows", nargs="+", choices=rows, default=rows, help="what to measure (all)")
    add("--partitions", type=int, default=12, metavar="N", help="(12)")
    add("--rate", type=float, default=20, help="jobs a second (20)")
    add("--hours", type=float, default=hours, help=f"since the last snapshots, for restore and verify ({hours:g})")
    add("--restore-ms", type=float, default=50, help="latency of a request, for restore and verify (50)")
    add("--lag-ms", type=float, default=200, help="latency of a request, for lag (200)")
    add("--seconds", type=float, default=120, help="of jobs, for lag (120)")
    add("--job-bytes", type=int, default=8, metavar="N", help="of a job's argument, for lag (8)")
    add("--set", action="append", default=[], metavar="SECTION.NAME=VALUE", help="a setting of the node, for lag")
    add("--mbits", type=float, default=0, help="speed of the link from the bucket, in Mbit/s (no limit)")
    add("--throttle", type=int, default=0, metavar="N", help="refuse requests beyond N at once with 503 (no limit)")
    options = parser.parse_args()
    with work_directory("distant-backup") as directory, distant_bucket() as bucket:
        if {"restore", "verify"} & set(options.rows):
            for row in restore_rows(directory, bucket, options):
                row.show(options.json)
        for row in lag_rows(directory, bucket, options) if "lag" in options.rows else ():
            row.show(options.json)


if __name__ == "__main__":
    main()
