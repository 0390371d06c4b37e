"""Celery's app for `job_queues.py`. Run as a program, this is the sender.

As Celery's guides advise, short tasks get a high prefetch, and results that nobody reads are not stored.
"""

import os

from celery import Celery

from benchmarks.apps.peers.queue_jobs import RESULT_SECONDS_MAX, record, run_sender

app = Celery("jobs", broker=os.environ["SERVER_ADDRESS"], backend=os.environ["SERVER_ADDRESS"])
app.conf.worker_prefetch_multiplier = 64


@app.task(name="job", ignore_result=True)
def job(number: int) -> None:
    record(number)


@app.task(name="job_with_result")
def job_with_result(number: int) -> int:
    return record(number)


if __name__ == "__main__":
    run_sender(job.delay, lambda number: job_with_result.delay(number).get(RESULT_SECONDS_MAX))
