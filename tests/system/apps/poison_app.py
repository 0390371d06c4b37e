"""An app whose step ends the process at once for some inputs. It runs as a worker, or under an ASGI server."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from holdfast import Context, RetryPolicy, Service, TerminalError, asgi, serve
from holdfast._handler.steps.process.isolation import UNCONFIRMED_MS, Turn

jobs = Service("jobs", retry=RetryPolicy(initial_interval=0.05, max_attempts=2), on_max_attempts="kill")


def convert(name: str) -> str:
    with open(os.environ["BEGUN"], "a") as file:
        file.write(f"{name}\n")
    if name.startswith("poison"):
        # Both must be suspects of the first crash. A new input that kills the process gets another suspect blamed.
        while not {"poison1", "poison2"}.issubset(Path(os.environ["BEGUN"]).read_text().split()):
            time.sleep(0.01)
        os._exit(13)
    time.sleep(0.3)
    return "done"


@jobs.handler
async def run(ctx: Context, name: str) -> str:
    try:
        return await ctx.step(retry=RetryPolicy(max_attempts=2))(convert, name)
    except TerminalError:
        return "gave up"


@jobs.handler(retry=RetryPolicy(initial_interval=0.05, max_attempts=70))
async def batch(ctx: Context, names: list[str]) -> list[str]:
    return await asyncio.gather(*(ctx.call(run, name) for name in names))


async def linger() -> str:
    with open(os.environ["BEGUN"], "a") as file:  # noqa: ASYNC230
        is_first = not file.tell()
        file.write("innocent\n")
    await asyncio.sleep(600 if is_first else 0)
    return "done"


@jobs.handler
async def innocent(ctx: Context) -> str:
    return await ctx.step(retry=RetryPolicy(max_attempts=1))(linger)


@jobs.handler
async def poisoned(ctx: Context) -> None:
    os._exit(13)


def stall_after_reports() -> None:
    """Stall the event loop as a busy machine does, between a suspect's report and its transmission."""
    report = Turn.report

    def report_and_stall(*args, **kwargs) -> None:
        report(*args, **kwargs)
        time.sleep(3 * UNCONFIRMED_MS / 1000)

    Turn.report = report_and_stall


if os.environ.get("STALLS"):
    stall_after_reports()
app = asgi.app([jobs])

if __name__ == "__main__":
    serve([jobs])
