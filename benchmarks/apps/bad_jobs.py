"""Holdfast's worker for bad_jobs.py. With a number of jobs as its argument, this is the client."""

from __future__ import annotations

import os
import sys

from benchmarks.apps.peers.faulty_jobs import HUNG_SECONDS, MEMORY_MIB_MAX, PROCESSES, TIMEOUT_SECONDS, run_job
from holdfast import Context, RetryPolicy, Service, SyncClient, TerminalError, serve

ADDRESS = os.environ["SERVER_ADDRESS"]
CONCURRENCY = int(os.environ["JOBS_PER_PROCESS"])

jobs = Service("jobs")


@jobs.handler
async def job(ctx: Context, number: int) -> None:
    if CONCURRENCY == 1:
        await ctx.step(timeout=TIMEOUT_SECONDS, at_most_once=True)(run_job, number)
    else:  # A crash takes the job's neighbours with it, so they must be able to run again.
        await ctx.step(timeout=TIMEOUT_SECONDS, retry=RetryPolicy(max_attempts=3))(run_job, number)


def send_and_wait(count: int) -> None:
    with SyncClient(ADDRESS) as client:
        handles = [client.send(job, number, idempotency_key=str(number)) for number in range(count)]
        for number, handle in enumerate(handles):
            try:
                handle.result()
            except TerminalError:
                print("failed", number, flush=True)
            else:
                print("succeeded", number, flush=True)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        send_and_wait(int(sys.argv[1]))
    else:
        serve(
            [jobs],
            connect=ADDRESS,
            processes=PROCESSES,
            concurrency=CONCURRENCY,
            memory_max=MEMORY_MIB_MAX << 20,
            replace_hung_after=HUNG_SECONDS,
        )
