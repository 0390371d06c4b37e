"""Steps on AWS Lambda whose function times out, or whose Invoke is lost or throttled. A mock serves the Invoke API."""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import threading
import time
from base64 import b64decode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from holdfast import (
    Context,
    OutcomeUnknown,
    RetryPolicy,
    Service,
    TerminalError,
    aws_lambda,
    last_progress,
    record_progress,
    step_cancelled,
)
from holdfast._handler.steps.process import retry_rules, sent_results
from holdfast._serving.http.attempt_request import AttemptRequest
from holdfast_proto.journal.framing import MessageType, split_frames
from tests.cluster.real_node import start_node
from tests.shared_nodes import shared
from tests.system.http_apps import lambda_runtime
from tests.system.restate.testbed import AWS
from tests.waiting import eventually

pytestmark = pytest.mark.slow

ARN = "arn:aws:lambda:eu-central-1:123456789012:function:shop:1"
TIMED_OUT = 200, {"errorType": "Sandbox.Timedout", "errorMessage": "Task timed out after 3.00 seconds"}
QUICK = {"initial_interval": 0.01}
shop = Service("shop", retry=RetryPolicy(**QUICK))
effects: list[object] = []
is_stuck = threading.Event()
"""Set when a step has recorded its progress or timed out, and will not end by itself."""


def mail() -> None:
    effects.append("mail")


@shop.handler
async def remind(ctx: Context, max_attempts: int) -> str:
    try:
        await ctx.step(retry=RetryPolicy(max_attempts=max_attempts))(mail)
    except TerminalError:
        return "gave up"
    return "sent"


@shop.handler
async def pay(ctx: Context) -> str:
    try:
        await ctx.step(at_most_once=True)(mail)
    except OutcomeUnknown:
        return "unknown"
    return "paid"


async def export_async() -> None:
    page = last_progress(int, 0)
    effects.append(page)
    await record_progress(page + 1)
    if page < 2:
        is_stuck.set()
        await asyncio.Event().wait()


def export_in_thread() -> None:
    page = last_progress(int, 0)
    effects.append(page)
    record_progress(page + 1)
    if page == 2:
        return
    is_stuck.set()
    while True:  # Only the error of record_progress ends this thread.
        time.sleep(0.01)
        record_progress(page + 1)


@shop.handler
async def export(ctx: Context, in_thread: bool) -> None:
    await ctx.run(export_in_thread if in_thread else export_async)


def outlast_the_time_limit() -> None:
    effects.append("began")
    is_stuck.set()
    eventually(lambda: not is_stuck.is_set(), "the time limit is reached")
    time.sleep(0.05)  # A step that was cut off would end its request meanwhile.
    effects.append("stopped" if step_cancelled() else "ended")


@shop.handler
async def block(ctx: Context) -> None:
    await ctx.run(outlast_the_time_limit)


def hang_once() -> None:
    effects.append("began")
    if len(effects) == 1:
        eventually(step_cancelled, "the step has timed out")
        is_stuck.set()
        eventually(lambda: len(effects) != 1, "the retry has begun")


@shop.handler
async def fetch(ctx: Context) -> None:
    await ctx.step(timeout=0.1)(hang_once)


@shop.handler
async def hoard(ctx: Context) -> None:
    for _ in range(3):
        await ctx.run(lambda: "x" * 2_000_000, name="load")


class Platform:
    """Lambda's side. ``fault`` gets a request's frame types and a function that serves it; it returns the status and
    the body of Invoke's response, or None to drop the connection."""

    def __init__(self) -> None:
        self.function = aws_lambda.handler([shop], log_level=None)
        self.reset()

    def reset(self) -> None:
        self.fault, self.remaining_ms = lambda codes, serve: serve(), 60_000

    def get_remaining_time_in_millis(self) -> int:
        return self.remaining_ms

    def invoke(self, event):
        is_attempt = "/invoke/" in event["path"]
        codes = [code for code, _, _ in split_frames(b64decode(event["body"]))] if is_attempt else []
        return self.fault(codes, lambda: (200, self.function(event, self)))


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    platform = Platform()

    class Invoke(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            answer = platform.invoke(json.loads(self.rfile.read(int(self.headers["content-length"]))))
            if answer is None:
                self.close_connection = True
                return
            body = json.dumps(answer[1]).encode()
            self.send_response(answer[0])
            if answer is TIMED_OUT:
                self.send_header("x-amz-function-error", "Unhandled")
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    with ThreadingHTTPServer(("127.0.0.1", 0), Invoke) as server, pytest.MonkeyPatch.context() as patch:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        for name, value in (AWS | {"AWS_ENDPOINT_URL_LAMBDA": url, "AWS_EC2_METADATA_DISABLED": "true"}).items():
            patch.setenv(name, value)
        node = start_node(tmp_path_factory.mktemp("lambda"))
        try:
            node.done("deployments", "register", ARN)
            yield shared((node, platform), node.address)
        finally:
            node.process.stop()
            server.shutdown()
    assert "Traceback" not in node.process.log.read_text()


@pytest.fixture
def node(deployed):
    effects.clear()
    deployed[1].reset()
    return deployed[0]


@pytest.fixture
def platform(deployed, node):
    return deployed[1]


def after_each_effect(outcome):
    def fault(codes, serve):
        before, answer = len(effects), serve()
        return answer if len(effects) == before else outcome

    return fault


def forget_results(monkeypatch) -> None:
    """Act as if each request reached a new process, as the one after a time-out does."""
    monkeypatch.setattr(sent_results, "KEPT_BYTES_MAX", 0)


@pytest.mark.parametrize("max_attempts", [1, 2, 3])
def test_time_outs_use_up_the_attempts_of_a_step(node, platform, max_attempts, monkeypatch):
    forget_results(monkeypatch)
    platform.fault = after_each_effect(TIMED_OUT)
    assert node.done("call", "shop/remind", str(max_attempts)) == '"gave up"'
    assert len(effects) == max_attempts


def test_a_time_out_before_the_step_has_begun_does_not_end_it(node, platform):
    outcomes = [TIMED_OUT, TIMED_OUT]
    platform.fault = lambda codes, serve: outcomes.pop() if outcomes else serve()
    assert node.done("call", "shop/remind", "1") == '"sent"'


@pytest.mark.parametrize(("process", "answer"), [("another", '"unknown"'), ("the same", '"paid"')])
def test_a_step_that_runs_at_most_once_is_not_repeated_when_its_connection_drops(
    node, platform, monkeypatch, process, answer
):
    if process == "another":
        forget_results(monkeypatch)
    platform.fault = after_each_effect(None)
    assert (node.done("call", "shop/pay"), effects) == (answer, ["mail"])


def test_a_step_that_runs_at_most_once_still_runs_after_its_request_was_throttled(node, platform):
    outcomes = [(429, {"message": "Rate Exceeded."})]
    platform.fault = lambda codes, serve: outcomes.pop() if outcomes and MessageType.STEP_START in codes else serve()
    assert (node.done("call", "shop/pay"), effects, outcomes) == ('"paid"', ["mail"], [])


@pytest.fixture
def short_time_limit(platform, monkeypatch):
    def cut_off_when_stuck(request, margin_seconds, cut_off=AttemptRequest._cut_off_steps):
        """Hold back the time limit while a step is merely slow."""
        if is_stuck.is_set():
            is_stuck.clear()
            cut_off(request, margin_seconds)
        else:
            request._deadline = request._loop.call_later(0.01, cut_off_when_stuck, request, margin_seconds)

    monkeypatch.setattr(AttemptRequest, "_cut_off_steps", cut_off_when_stuck)
    platform.remaining_ms = 1_000


@pytest.mark.parametrize("in_thread", ["false", "true"])
def test_progress_survives_the_functions_time_limit(node, short_time_limit, in_thread):
    node.done("call", "shop/export", in_thread)
    assert effects == [0, 1, 2]


def test_the_functions_time_limit_does_not_stop_a_thread_that_records_no_progress(node, short_time_limit):
    node.done("call", "shop/block")
    assert effects == ["began", "ended"]


def test_the_functions_time_limit_ends_the_wait_for_a_timed_out_thread(node, short_time_limit, monkeypatch, caplog):
    monkeypatch.setattr(retry_rules, "THREAD_WAIT_SECONDS_MIN", 300)
    node.done("call", "shop/fetch")
    assert "is retried although its thread still runs" in caplog.text


@pytest.mark.discards_work
def test_a_journal_above_lambdas_limit_pauses_at_once(node):
    invocation = node.done("send", "shop/hoard")
    text = eventually(lambda: "paused" in (why := node.done("invocations", "why", invocation)) and why, "it is paused")
    assert "Lambda's limit is" in text
    assert "times in a row" not in text


@pytest.mark.parametrize(("configured", "level"), [(None, logging.INFO), ("WARN", logging.WARNING)])
def test_the_log_level_applies_although_the_runtime_has_installed_a_handler(monkeypatch, configured, level):
    root = logging.RootLogger(logging.WARNING)
    root.addHandler(logging.NullHandler())
    if configured:
        monkeypatch.setenv("AWS_LAMBDA_LOG_LEVEL", configured)
    with monkeypatch.context() as patch:
        patch.setattr(logging, "root", root)
        aws_lambda.handler([shop])
    assert root.level == level


FUNCTION = """
from holdfast import Context, Service, aws_lambda

orders = Service("orders")

@orders.handler
async def place(ctx: Context, item: str) -> str:
    ctx.log.info("accepted %s", item)
    return await ctx.run(str.upper, item)

@orders.handler
async def hoard(ctx: Context) -> None:
    for _ in range(3):
        await ctx.run(lambda: "x" * 2_000_000, name="load")

handler = aws_lambda.handler([orders])
"""


@pytest.mark.skipif(sys.platform != "linux", reason="awslambdaric runs on Linux only")
@pytest.mark.parametrize("log_format", ["Text", "JSON"])
@pytest.mark.discards_work
def test_a_function_in_the_real_runtime(node, platform, tmp_path, monkeypatch, log_format):
    with lambda_runtime.running(tmp_path, FUNCTION, {"AWS_LAMBDA_LOG_FORMAT": log_format}) as function:
        monkeypatch.setattr(platform, "function", function)
        node.done("deployments", "register", ARN.replace("shop", f"orders-{log_format}"))
        invocation = node.done("send", "orders/place", '"thé"')
        assert json.loads(node.done("invocations", "attach", invocation)) == "THÉ"
        assert "accepted thé" in node.done("invocations", "describe", invocation, "--logs")
        (line,) = (line for line in (tmp_path / "function.log").read_text().split("\n") if "accepted" in line)
        assert "INFO" in line
        if log_format == "JSON":
            assert json.loads(line)["message"].endswith("accepted thé")
            return
        large = node.done("send", "orders/hoard")
        text = eventually(lambda: "paused" in (why := node.done("invocations", "why", large)) and why, "it is paused")
        assert "Lambda's limit is" in text
