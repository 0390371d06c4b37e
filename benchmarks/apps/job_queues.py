"""Holdfast's app for `job_queues.py`. This is the sender, and with the argument `worker` the worker."""

import sys

from benchmarks.apps.peers.queue_jobs import RESULT_SECONDS_MAX, record, run_sender
from holdfast import Service, serve

jobs = Service("jobs")


@jobs.task
def job(number: int) -> int:
    return record(number)


if __name__ == "__main__":
    if "--two-processes" in sys.argv:
        serve([jobs], processes=2, concurrency=1)
    elif "worker" in sys.argv:
        serve([jobs])
    else:
        run_sender(job.send, lambda number: job.send(number).result(timeout=RESULT_SECONDS_MAX), job.send_each)
