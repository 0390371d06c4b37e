"""Reads the file in which the jobs of `job_queues.py` record their runs, outside the system that runs them."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from benchmarks.apps.peers.queue_jobs import ENTRY_BYTES
from benchmarks.harness.loads import LoadFailed

STANDSTILL_SECONDS_MAX = 90.0
POLL_SECONDS = 0.05
EXAMPLES_MAX = 5


class JobLedger:
    """The jobs are numbered from 0, in the order in which they are sent."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self.path = path
        self.sent = 0

    def wait(self, check_alive: Callable[[], None]) -> None:
        """Wait until there are as many runs as jobs, or until no more come. Call `check` next."""
        size, grown_at = 0, time.monotonic()
        while (latest := self.path.stat().st_size) < self.sent * ENTRY_BYTES:
            check_alive()
            if latest > size:
                size, grown_at = latest, time.monotonic()
            if time.monotonic() > grown_at + STANDSTILL_SECONDS_MAX:
                return
            time.sleep(POLL_SECONDS)

    def check(self) -> None:
        """Raise LoadFailed unless each job that was sent has run exactly once, and no other has."""
        runs, sent = Counter(number for number, _ in self._entries()), range(self.sent)
        faults = {
            "never ran": [number for number in sent if number not in runs],
            "ran more than once": [number for number, count in runs.items() if count > 1],
            "were never sent": [number for number in runs if number not in sent],
        }
        found = [f"{len(jobs)} {fault}, such as {jobs[:EXAMPLES_MAX]}" for fault, jobs in faults.items() if jobs]
        if found:
            raise LoadFailed(f"of the jobs in {self.path}, {'; '.join(found)}")

    def rate_of_last(self, jobs: int) -> float:
        """Return the runs a second of the last jobs, without their first and last tenth.

        That leaves out a worker's start, and the end, when it runs what it has fetched and fetches nothing more.
        """
        times = sorted(at for _, at in self._entries()[-jobs:])[jobs // 10 : jobs - jobs // 10]
        return (len(times) - 1) / (times[-1] - times[0])

    def _entries(self) -> list[tuple[int, float]]:
        return [(int(number), float(at)) for number, at in map(str.split, self.path.read_text().splitlines())]
