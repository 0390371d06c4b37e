"""Runs the programs and writes the ledger, on each transport. It uses only what earlier releases offer too.

``python -m tests.system.effects.app`` serves as a worker or an endpoint, or with LAMBDA_PORT behind a stand-in for
Lambda's Invoke. ASGI servers take `asgi_app`.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from holdfast import Context, Limit, OutcomeUnknown, RetryPolicy, Service, TerminalError, asgi, aws_lambda, serve
from tests.system.effects import ledger
from tests.system.effects.programs import Call, Sleep, Stages, Step, Stumble

THREADS = int(os.environ.get("THREADS", "4"))
LIMITS = {"": None, "process": Limit(2), "cluster": Limit(6, "effects")}
EXECUTIONS = itertools.count(1)

effects = Service("effects")


def note(what: str, step: Step | None = None, execution: int = 0) -> None:
    event = ledger.Event(what, "" if step is None else step.name, execution=execution)
    if step is not None and what in ("reached", "began"):
        event.at_most_once, event.timeout, event.max_attempts = step.at_most_once, step.timeout, step.max_attempts
    ledger.write(os.environ["LEDGER"], event)


@contextmanager
def execution(step: Step) -> Iterator[None]:
    number = next(EXECUTIONS)
    note("began", step, number)
    yield
    if step.failures:
        failed = Path(os.environ["LEDGER"]).with_name("failed-" + step.name.replace("/", "-"))
        with failed.open("a") as file:
            if file.tell() < step.failures:
                file.write("x")
                note("raised", step, number)
                raise ConnectionError("the provider is down")
    note("returned", step, number)


def blocking(step: Step) -> None:
    with execution(step):
        time.sleep(step.seconds)


async def waiting(step: Step) -> None:
    with execution(step):
        await asyncio.sleep(step.seconds)


async def run_step(ctx: Context, step: Step) -> None:
    def closure() -> None:
        blocking(step)

    retry = None if step.at_most_once else RetryPolicy(initial_interval=0.1, max_attempts=step.max_attempts)
    run = ctx.step(retry=retry, timeout=step.timeout, at_most_once=step.at_most_once, limit=LIMITS[step.limit])
    note("reached", step)
    try:
        await (run(closure) if step.form == "closure" else run(waiting if step.form == "async" else blocking, step))
    except OutcomeUnknown:
        note("unknown", step)
    except TerminalError:
        note("failure", step)
    else:
        note("result", step)


def stumble(item: Stumble) -> None:
    try:
        Path(os.environ["LEDGER"]).with_name("stumbled-" + item.name.replace("/", "-")).touch(exist_ok=False)
    except FileExistsError:
        return
    raise ConnectionError("the handler's own code has failed")


async def run_item(ctx: Context, item: Step | Sleep | Stumble | Call) -> None:
    if isinstance(item, Step):
        await run_step(ctx, item)
    elif isinstance(item, Sleep):
        await ctx.sleep(item.seconds)
    elif isinstance(item, Stumble):
        await ctx.sleep(item.seconds)
        stumble(item)
    else:
        await ctx.call(run_program, item.stages)


@effects.handler
async def run_program(ctx: Context, stages: Stages) -> None:
    for stage in stages:
        await asyncio.gather(*(run_item(ctx, item) for item in stage))


class NotesDraining(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        if str(record.msg).startswith("stopping"):
            continues = ledger.CONTINUE_SECONDS_MAX if "HOLDFAST_CONNECT" in os.environ else 0.0
            ledger.write(os.environ["LEDGER"], ledger.Event("draining", until=time.monotonic() + continues))
        return True


def serve_as_lambda(port: int) -> None:
    function = aws_lambda.handler([effects])

    class Invoke(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            event = json.loads(self.rfile.read(int(self.headers["content-length"])))
            body = json.dumps(function(event, None)).encode()
            self.send_response_only(200)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    ThreadingHTTPServer.request_queue_size = 1_000
    ThreadingHTTPServer(("127.0.0.1", port), Invoke).serve_forever()


def asgi_app():
    return asgi.app([effects], step_threads=THREADS)


if __name__ == "__main__":
    if "LAMBDA_PORT" in os.environ:
        serve_as_lambda(int(os.environ["LAMBDA_PORT"]))
    logging.getLogger("holdfast").addFilter(NotesDraining())
    serve([effects], step_threads=THREADS, shutdown_deadline=120)
