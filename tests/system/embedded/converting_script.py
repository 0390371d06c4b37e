"""A script whose steps ignore the exit status of their children: ``converting_script.py BLOCK STEP...``.

Each child notes its start, and waits while the file ``hold`` exists. Each step has one attempt.
"""

import asyncio
import json
import multiprocessing
import os
import signal
import sqlite3
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from holdfast import (
    Context,
    Embedded,
    OutcomeUnknown,
    RetryPolicy,
    Service,
    last_progress,
    record_progress,
    transaction_step,
    transactions,
)

jobs = Service("jobs")


def converter(name):
    wait = "while [ -e hold ]; do sleep 0.1; done"
    return f"trap 'exit 0' INT; echo began >> {name}; {wait}; echo finished >> {name}"


def plain(name, **options):
    subprocess.call(["/bin/sh", "-c", converter(name)], **options)


at_most_once = plain


def raising(name):
    plain(name)
    assert "finished" in Path(name).read_text()


async def asynchronous(name):
    await (await asyncio.create_subprocess_shell(converter(name))).wait()


def in_pool(name):
    with ThreadPoolExecutor() as pool:
        pool.submit(plain, name)


def spawned(name):
    process = multiprocessing.get_context("spawn").Process(target=plain, args=[name])
    process.start()
    process.join()


def forked(name):
    os.spawnl(os.P_WAIT, "/bin/sh", "sh", "-c", converter(name))


def system(name):
    os.system(converter(name))


def with_progress(name):
    if not last_progress(bool):
        plain(name)
        record_progress(True)


@transaction_step(lambda: sqlite3.connect("films.db"))
def in_transaction(connection, name):
    plain(name)


def outlasting(name):
    plain(name)
    while Path("hold").exists():
        time.sleep(0.05)


def own_session(name):
    plain(name, start_new_session=True)


def ended_earlier(name):
    subprocess.call(["/bin/sh", "-c", "exit 130"])
    own_session(name)


@jobs.handler(retry=RetryPolicy(max_attempts=1))
async def convert(ctx: Context, name: str) -> str:
    options = {"at_most_once": True} if name == "at_most_once" else {"retry": RetryPolicy(max_attempts=1)}
    try:
        await ctx.step(**options)(globals()[name], name)
    except OutcomeUnknown:
        return "unknown"
    return "recorded"


def run(names):
    with Embedded([jobs], "data", shutdown_deadline=2 if "outlasting" in names else 300, timeout=None) as client:
        sent = {name: client.send(convert, name, idempotency_key=name) for name in names}
        return {name: each.result() for name, each in sent.items()}


async def run_on_loop(names):
    async with Embedded([jobs], "data", timeout=None) as client:
        results = await asyncio.gather(*(client.call(convert, name, idempotency_key=name) for name in names))
        return dict(zip(names, results, strict=True))


def stop_late(*_):
    while Path("hold").exists():
        time.sleep(0.05)
    raise KeyboardInterrupt


if __name__ == "__main__":
    block, *names = sys.argv[1:]
    if not Path("films.db").exists():
        sqlite3.connect("films.db").executescript(transactions.schema("sqlite"))
    handlers = {"stays": lambda *_: Path("handled").touch(), "late": stop_late}
    signal.signal(signal.SIGINT, handlers.get(block, signal.default_int_handler))  # A background job ignores it.
    Path("results").write_text(json.dumps(asyncio.run(run_on_loop(names)) if block == "async" else run(names)))
