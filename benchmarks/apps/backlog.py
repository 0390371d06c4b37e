"""A worker with jobs of ``JOB_SECONDS``. It appends the time at which each begins to the file ``BEGUN``."""

import os
import time

from holdfast import Context, Service, serve

jobs = Service("jobs")


def work() -> None:
    with open(os.environ["BEGUN"], "a") as begun:
        begun.write(f"{time.time()}\n")
    time.sleep(float(os.environ["JOB_SECONDS"]))


@jobs.handler
async def run(ctx: Context) -> None:
    await ctx.run(work)


if __name__ == "__main__":
    serve([jobs], step_threads=int(os.environ["STEP_THREADS"]))
