"""``replace_hung_after`` ends hung steps with their process, and harms no other work."""

import os
import signal
import sys
import time
from datetime import timedelta

import pytest

from benchmarks.harness.processes import Process
from holdfast import DefinitionError, SyncClient, TerminalError
from holdfast._serving.process.health import find_problem
from holdfast._serving.process.options import process_options
from tests.cluster.real_node import start_node
from tests.cluster.workers.test_supervised_processes import has_exited
from tests.shared_nodes import shared
from tests.waiting import eventually

pytestmark = pytest.mark.discards_work


class App:
    def __init__(self, node, client, key, directory):
        self.node, self.client, self.service, self.directory = node, client, f"s{key}", directory
        (directory / "ledger").touch()
        self.variables = {
            "SERVICE": self.service,
            "LEDGER": str(directory / "ledger"),
            "HOLDFAST_VERSION": key,
            "HOLDFAST_CONNECT": node.address,
            "HOLDFAST_HEALTH_FILE": str(directory / "health"),
            "HOLDFAST_REPLACE_HUNG_AFTER": "500ms",
        }
        command = [sys.executable, "tests/cluster/workers/hanging_app.py"]
        self.process = Process("app", command, directory / "app.log", self.variables)

    def start(self, **variables):
        """Return the id of the first process that serves."""
        self.variables |= variables
        self.process.start()
        path = f"/{self.service}/pid"
        eventually(lambda: self.node.client(90).request("POST", path, None).status == 200, "the app serves")
        return self.send("pid").result()

    def send(self, handler, *value):
        return self.client.send_by_name(self.service, handler, *value)

    def pids(self, event):
        lines = map(str.split, (self.directory / "ledger").read_text().splitlines())
        return [int(pid) for name, pid in lines if name == event]

    def wait(self, event, count=1):
        eventually(lambda: len(self.pids(event)) >= count, f"{event} has begun", process=self.process)

    def let_end(self, event):
        (self.directory / event).touch()

    def wait_replaced(self, pid):
        eventually(lambda: self.send("pid").result() != pid, "another process serves")

    def probe(self):
        return find_problem(self.directory / "health", must_be_ready=False)


@pytest.fixture(scope="module")
def own_node(tmp_path_factory):
    """The crashes and failures of these tests would be troubles on the shared node."""
    node = start_node(tmp_path_factory.mktemp("node"), "--set", "invoker.stuck_after=1s")
    yield shared(node, node.address)
    node.process.kill()


@pytest.fixture
def app(own_node, key, tmp_path):
    with SyncClient(own_node.address) as client:
        app = App(own_node, client, key, tmp_path)
        yield app
        app.let_end("hang")
        app.process.end(signal.SIGTERM, 30)
        print(app.process.log.read_text())


@pytest.mark.slow
def test_a_process_is_replaced_at_once_and_returns_its_permit_after_its_other_work(app):
    first = app.start()
    other = app.send("work", "other")
    app.wait("other")
    with pytest.raises(TerminalError, match="took longer"):
        app.send("hang").result()
    limited = app.send("limited")
    app.wait_replaced(first)
    assert (app.pids("limited"), app.pids("closed"), app.probe()) == ([], [], None)
    app.let_end("other")
    assert other.result() == first
    assert limited.result() != first
    eventually(lambda: has_exited(first), "the first process has exited")
    assert app.pids("other") == app.pids("closed") == [first]
    assert "is replaced" not in app.process.log.read_text(), "it was taken for a crash"


@pytest.mark.slow
def test_a_retry_and_an_undo_wait_for_the_end_of_the_process_and_the_timeout_counts(app):
    first = app.start(HOLDFAST_REPLACE_HUNG_AFTER="2s")
    app.send("work", "other")
    app.wait("other")
    retried, order = app.send("retried"), app.send("order", "timeout")
    app.wait_replaced(first)
    assert (app.pids("retried"), app.pids("refund")) == ([first], [])
    app.let_end("other")
    app.wait("refund")
    app.wait("retried", 2)
    with pytest.raises(TerminalError, match="failed 2 times"):
        retried.result()
    with pytest.raises(TerminalError, match="took longer"):
        order.result()
    assert len(set(app.pids("retried"))) == len(app.pids("retried")) == 2
    assert app.pids("charge") == [first] != app.pids("refund")
    assert "still" not in app.process.log.read_text()


@pytest.mark.slow
@pytest.mark.long
def test_a_saga_that_has_caught_a_timeout_stays_until_the_process_of_its_thread_ends(app):
    first = app.start(HOLDFAST_REPLACE_HUNG_AFTER="2s")
    app.send("work", "other")
    app.wait("other")
    order = app.send("order", "caught")
    app.wait_replaced(first)
    app.client.signal(order.id, "decline", "")
    time.sleep(2)  # Nothing may happen.
    assert app.pids("refund") == []
    app.let_end("other")
    app.wait("refund")
    eventually(lambda: has_exited(first), "the first process has exited")


@pytest.mark.slow
@pytest.mark.long
def test_a_process_that_retires_for_another_reason_exits_too(app):
    first = app.start(HOLDFAST_CALLS_MAX="3", HOLDFAST_REPLACE_HUNG_AFTER="2s")
    with pytest.raises(TerminalError):
        app.send("hang").result()
    assert app.pids("hang") == [first]
    eventually(lambda: has_exited(first), "the first process has exited")


@pytest.mark.slow
@pytest.mark.long
def test_a_cancelled_step_counts_unless_a_saga_waits_for_it(app):
    first = app.start()
    orders = [app.send("order", way) for way in ("step", "callee")]
    app.wait("charge", 2)
    for order in orders:
        order.cancel()
    time.sleep(2)  # Nothing may happen.
    assert (app.send("pid").result(), app.pids("refund")) == (first, [])
    plain = app.send("work", "plain")
    app.wait("plain")
    plain.cancel()
    app.wait_replaced(first)
    assert (has_exited(first), app.pids("refund")) == (False, [])
    app.let_end("charge")
    app.wait("refund", 2)
    eventually(lambda: has_exited(first), "the first process has exited")


@pytest.mark.slow
@pytest.mark.long
def test_a_handler_that_has_given_up_its_step_continues_in_the_next_process(app):
    first = app.start()
    app.send("work", "other")
    app.wait("other")
    impatient = app.send("impatient")
    app.wait("impatient")
    app.let_end("patience")
    assert impatient.result() != first
    assert (app.pids("impatient"), has_exited(first)) == ([first], False)


@pytest.mark.slow(15)
def test_only_a_step_that_holds_the_gil_beyond_its_timeout_is_killed(app):
    first = app.start()
    assert app.send("compute", {"seconds": 3, "limit": 600}).result() == first
    with pytest.raises(TerminalError, match="crashed"):
        app.send("compute", {"seconds": 200, "limit": 0.2}).result()
    assert (app.pids("gil"), has_exited(first)) == ([first, first], True)


@pytest.mark.slow
@pytest.mark.long
def test_a_machine_that_stood_still_kills_nothing(app):
    first = app.start()
    other = app.send("timed_work", "other")
    app.wait("other")
    for pid in (app.process.pid, first):
        os.kill(pid, signal.SIGSTOP)
    time.sleep(5)
    os.kill(app.process.pid, signal.SIGCONT)
    time.sleep(0.05)
    os.kill(first, signal.SIGCONT)
    app.let_end("other")
    other.result()
    assert "is killed" not in app.process.log.read_text()


@pytest.mark.slow(15)
@pytest.mark.long
def test_without_a_supervisor_the_liveness_probe_fails(app):
    first = app.start(HOLDFAST_CONNECT="", HOLDFAST_BIND="127.0.0.1:0", HOLDFAST_REGISTER=app.node.address)
    app.send("hang")
    eventually(lambda: "hang_in_pool" in str(app.probe()), "the probe names the step")
    assert app.send("pid").result() == first
    app.let_end("hang")
    eventually(lambda: app.probe() is None, "the thread has ended")
    app.send("compute", {"seconds": 25, "limit": 0.2})
    eventually(lambda: "has not reported" in str(app.probe()), "the probe fails before its usual 30 s")
    app.process.kill()


@pytest.mark.slow
def test_without_the_option_the_log_and_the_trouble_name_it(app):
    app.start(HOLDFAST_REPLACE_HUNG_AFTER="", HOLDFAST_CONCURRENCY="1")
    app.send("hang")
    eventually(lambda: "replace_hung_after" in app.process.log.read_text(), "the warning")
    waiting = app.send("pid")
    eventually(lambda: "replace_hung_after" in app.node.cli("status", "--json").out, "the trouble")
    app.let_end("hang")
    assert waiting.result() == app.process.pid


def test_the_variable_overrides_the_argument():
    assert process_options(None, None, None, {}, timedelta(seconds=3)).hung_seconds == 3
    assert process_options(None, None, None, {"HOLDFAST_REPLACE_HUNG_AFTER": "1m"}, 3).hung_seconds == 60


@pytest.mark.parametrize("given", [0, "0s", -1, "soon", True, float("nan"), [1]])
def test_a_bad_limit_is_refused(given):
    with pytest.raises(DefinitionError, match="replace_hung_after"):
        process_options(None, None, None, {}, given)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["hard limit", "shutdown"])
@pytest.mark.long
def test_the_end_of_the_process_ends_the_wait_for_a_cancelled_thread(app, end):
    first = app.start(HOLDFAST_REPLACE_HUNG_AFTER="2s" if end == "hard limit" else "")
    build = app.client.send_by_name(f"{app.service}sites", "build", key="shop")
    app.wait("hang")
    build.cancel()
    if end == "shutdown":
        app.process.end(signal.SIGTERM, 30)
        app.start()
    app.wait("cancelled")
    with pytest.raises(TerminalError, match="cancelled"):
        build.result()
    eventually(lambda: has_exited(first), "the process has exited")


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["timeout", "cancellation"])
def test_the_hard_limit_ends_a_stop_that_has_no_deadline(app, reason):
    first = app.start(HOLDFAST_REPLACE_HUNG_AFTER="2s", DEADLINE="")
    sent = app.send("order", "timeout") if reason == "timeout" else app.send("work", "charge")
    app.wait("charge")
    if reason == "cancellation":
        sent.cancel()
    os.kill(app.process.pid, signal.SIGTERM)
    eventually(lambda: has_exited(first) and not app.process.is_alive(), "the worker has exited")


@pytest.mark.slow
def test_serve_returns_only_after_the_thread_of_a_cancelled_tool(app):
    app.start(HOLDFAST_REPLACE_HUNG_AFTER="", DEADLINE="1m")
    chat = app.send("chat")
    app.wait("tool")
    chat.cancel()
    app.let_end("tool")
    app.process.end(signal.SIGTERM, 30)
    assert (app.directory / "ledger").read_text().split()[::2] == ["tool", "returned", "served"]
