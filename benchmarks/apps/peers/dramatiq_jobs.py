"""Dramatiq's app for `job_queues.py`. Run as a program, this is the sender. Only results that are read are stored."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from benchmarks.apps.peers.queue_jobs import RESULT_SECONDS_MAX, record, run_sender

broker = RedisBroker(url=os.environ["SERVER_ADDRESS"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["SERVER_ADDRESS"])))
dramatiq.set_broker(broker)


@dramatiq.actor
def job(number: int) -> None:
    record(number)


@dramatiq.actor(store_results=True)
def job_with_result(number: int) -> int:
    return record(number)


if __name__ == "__main__":
    run_sender(
        job.send, lambda number: job_with_result.send(number).get_result(block=True, timeout=RESULT_SECONDS_MAX * 1000)
    )
