"""Celery's worker for bad_jobs.py, with its limits of time and memory. Run as a program, this is the client."""

from __future__ import annotations

import os
import sys

from celery import Celery

from benchmarks.apps.peers.faulty_jobs import HUNG_SECONDS, MEMORY_MIB_MAX, PROCESSES, TIMEOUT_SECONDS, run_job

URL = os.environ["SERVER_ADDRESS"]

app = Celery("bad_jobs", broker=URL, backend=URL)
app.conf.worker_concurrency = PROCESSES
app.conf.worker_max_memory_per_child = MEMORY_MIB_MAX * 1024
job = app.task(name="job", time_limit=TIMEOUT_SECONDS + HUNG_SECONDS)(run_job)

if __name__ == "__main__":
    results = [job.delay(number) for number in range(int(sys.argv[1]))]
    for number, result in enumerate(results):
        result.get(propagate=False)
        print("succeeded" if result.successful() else "failed", number, flush=True)
