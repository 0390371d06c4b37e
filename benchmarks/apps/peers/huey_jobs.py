"""Huey's app for `job_queues.py`. Run as a program, this is the sender.

Huey stores no result that is None. Without `notify_result`, a caller would sleep for 50 ms before it looks again.
"""

import os

from huey import RedisHuey

from benchmarks.apps.peers.queue_jobs import RESULT_SECONDS_MAX, record, run_sender

huey = RedisHuey("jobs", url=os.environ["SERVER_ADDRESS"], notify_result=True)


def job(number: int) -> None:
    record(number)


def job_with_result(number: int) -> int:
    return record(number)


# Huey puts the module into a task's name, and the sender's module would be `__main__`.
job.__module__ = job_with_result.__module__ = "jobs"
send, send_for_result = huey.task()(job), huey.task()(job_with_result)

if __name__ == "__main__":
    run_sender(send, lambda number: send_for_result(number).get(blocking=True, timeout=RESULT_SECONDS_MAX))
