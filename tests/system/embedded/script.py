"""A script with an embedded node: ``script.py FOLDER [fork]``. Its second step waits while the file ``hold`` exists."""

import os
import signal
import sys
import time
from pathlib import Path

from holdfast import Context, Embedded, Service

jobs = Service("jobs")


def note(text: str) -> None:
    with open("notes", "a") as notes:
        notes.write(f"{text}\n")


def work() -> str:
    note("second")
    while Path("hold").exists():
        time.sleep(0.01)
    return "done"


@jobs.handler
async def job(ctx: Context) -> str:
    await ctx.run(note, "first")
    return await ctx.run(work)


def linger() -> None:
    """Leave a fork behind, as a process pool does when its parent is killed."""
    if os.fork() == 0:
        while Path("linger").exists():
            time.sleep(0.05)
        os._exit(0)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job ignores it.
    with Embedded([jobs], sys.argv[1]) as client:
        if "fork" in sys.argv:
            linger()
        print(client.call(job))
