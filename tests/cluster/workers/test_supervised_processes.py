"""`serve` supervises worker processes, replaces them at their limits, and reports their health."""

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from benchmarks.harness.processes import ROOT, Process, free_ports
from holdfast import DefinitionError
from holdfast.__main__ import main
from holdfast._serving.process.health import SILENT_SECONDS_MAX, Health, HealthFile, find_problem
from holdfast._serving.process.options import ProcessOptions, process_options
from tests.cluster.workers.helpers import listed
from tests.waiting import eventually

COMMAND = [sys.executable, "tests/cluster/workers/supervised_app.py"]


@pytest.fixture
def environment(real, key, tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_HEALTH_FILE", str(tmp_path / "health"))
    return {"SERVICE": f"s{key}", "HOLDFAST_VERSION": key, "HOLDFAST_CONNECT": real.address}


@pytest.fixture
def start(real, key, environment, tmp_path):
    started = []

    def start(**variables):
        process = Process("worker", COMMAND, tmp_path / "worker.log", environment | variables)
        started.append(process)
        process.start()
        eventually(lambda: main(["health", "--ready"]) == 0, "the worker is ready", process=process)
        eventually(lambda: pids(real, key), "the node has read its hello", process=process)
        return process

    yield start
    (tmp_path / "go").touch()
    for process in started:
        process.stop()
        print(process.log.read_text())
    for version in real.json("workers", "list")["versions"]:
        if version["version"].startswith(key):
            real.done("deployments", "remove", version["deployment"]["id"], "--force", "--yes")


def pids(real, key):
    return {int(worker["name"].split(":")[1]) for worker in listed(real, key)}


def has_exited(pid):
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout
    return not state.strip() or state.strip().startswith("Z")


def call(real, key, handler, body=None):
    response = real.client(90).request("POST", f"/s{key}/{handler}", body)
    assert response.status == 200, response
    return response.json()


@pytest.mark.slow
@pytest.mark.long
def test_a_release_without_its_secret_is_alive_and_not_ready_until_it_succeeds(real, key, start, tmp_path, monkeypatch):
    start()
    monkeypatch.setenv("HOLDFAST_HEALTH_FILE", str(tmp_path / "new"))
    new = start(HOLDFAST_VERSION=f"{key}-new", HOLDFAST_PROCESSES="2", SECRET=str(tmp_path / "secret"))
    eventually(lambda: call(real, key, "pid") not in pids(real, key), "the new version is in use")
    for _ in range(3):
        assert real.client(90).request("POST", f"/s{key}/read_secret/send", None).status == 202
    eventually(lambda: "failing" in str(find_problem(tmp_path / "new", must_be_ready=True)), "it is not ready")
    assert (main(["health"]), find_problem(tmp_path / "health", must_be_ready=True)) == (0, None)
    assert f"s{key}/read_secret keeps failing" in new.log.read_text()
    (tmp_path / "secret").touch()
    eventually(lambda: main(["health", "--ready"]) == 0, "a retry has succeeded", 120)
    succeeded = ["invocations", "list", "--service", f"s{key}", "--handler", "read_secret", "--status", "succeeded"]
    eventually(lambda: len(real.json(*succeeded)["invocations"]) == 3, "the other retries have succeeded", 120)


@pytest.mark.slow
def test_a_dead_process_is_replaced_and_all_end_with_their_supervisor(real, key, start):
    supervisor = start(HOLDFAST_PROCESSES="2")
    first = eventually(lambda: len(found := pids(real, key)) == 2 and found, "two processes")
    assert supervisor.pid not in first
    assert call(real, key, "send_from_step") is False, "a step may send, although its process is not the main one"
    os.kill(min(first), signal.SIGKILL)
    second = eventually(lambda: len(found := pids(real, key)) == 2 and found != first and found, "a replacement")
    assert max(first) in second
    assert call(real, key, "pid") in second
    supervisor.kill()
    eventually(lambda: all(map(has_exited, second)), "the processes have drained")


@pytest.mark.slow
def test_a_process_is_replaced_after_its_calls(real, key, start):
    supervisor = start(HOLDFAST_CALLS_MAX="2")
    first, second = (call(real, key, "pid") for _ in range(2))
    assert first == second
    third = eventually(lambda: (pid := call(real, key, "pid")) != first and pid, "another process serves")
    eventually(lambda: has_exited(first), "the first process has exited")
    os.kill(supervisor.pid, signal.SIGTERM)
    eventually(lambda: not supervisor.is_alive(), "the supervisor has exited")
    supervisor.end(signal.SIGTERM)
    assert has_exited(third)
    assert "ERROR" not in supervisor.log.read_text()
    assert main(["health"]) == 1


@pytest.mark.slow
@pytest.mark.long
def test_a_process_above_its_memory_finishes_its_step_beyond_the_shutdown_deadline(real, key, start, tmp_path):
    start(HOLDFAST_MEMORY_MAX="200MiB", DEADLINE="0.1")
    (first,) = pids(real, key)
    with ThreadPoolExecutor(1) as pool:
        leaking = pool.submit(call, real, key, "leak", str(tmp_path))
        try:
            eventually(lambda: pids(real, key) - {first}, "a replacement")
            assert call(real, key, "pid") != first
        finally:
            (tmp_path / "go").touch()
        assert leaking.result() == first
    assert (tmp_path / "begun").read_text() == f"{first}\n"
    eventually(lambda: has_exited(first), "the first process has exited")


@pytest.mark.slow
@pytest.mark.long
def test_long_steps_in_retired_processes_do_not_stop_new_work(real, key, start, tmp_path):
    start(HOLDFAST_CALLS_MAX="1")
    begun, serving = tmp_path / "begun", 0
    begun.touch()
    for count in (1, 2):
        assert real.client().request("POST", f"/s{key}/leak/send", str(tmp_path)).status == 202
        eventually(lambda count=count: len(begun.read_text().split()) == count, "the long step runs")
        serving = call(real, key, "pid")
        eventually(lambda: sorted(each["draining"] for each in listed(real, key)) == [False, True], "a replacement")
    assert [call(real, key, "pid") for _ in range(3)] == [serving] * 3
    (tmp_path / "go").touch()
    eventually(lambda: has_exited(serving), "it has retired once it could be replaced")


@pytest.mark.slow
@pytest.mark.discards_work
@pytest.mark.parametrize(
    ("variables", "end"),
    [({}, "signal"), ({"HOLDFAST_PROCESSES": "1"}, "signal"), ({"HOLDFAST_PROCESSES": "1"}, "step")],
)
def test_a_stopping_worker_waits_for_the_end_of_its_step_or_a_second_signal(real, key, start, tmp_path, variables, end):
    worker = start(**variables)
    (pid,) = pids(real, key)
    assert real.client().request("POST", f"/s{key}/leak/send", str(tmp_path)).status == 202
    eventually((tmp_path / "begun").exists, "the step runs")
    os.kill(worker.pid, signal.SIGTERM)
    eventually(lambda: f"leak_and_wait of s{key}/leak" in worker.log.read_text(), "it names the step", process=worker)
    if end == "signal":
        os.kill(worker.pid, signal.SIGTERM)
    else:
        (tmp_path / "go").touch()
    eventually(lambda: not worker.is_alive() and has_exited(pid), "it has exited")
    succeeded = real.json("invocations", "list", "--service", f"s{key}", "--status", "succeeded")["invocations"]
    assert len(succeeded) == (end == "step")


@pytest.mark.slow
def test_the_programs_of_a_crashed_process_end_with_it(real, key, start, tmp_path):
    start(HOLDFAST_PROCESSES="1")
    call(real, key, "crash", str(tmp_path))
    assert has_exited(int((tmp_path / "orphan").read_text()))


@pytest.mark.slow
@pytest.mark.discards_work
@pytest.mark.long
def test_the_program_of_a_step_does_not_outlive_the_shutdown_deadline(real, key, start, tmp_path):
    supervisor, orphan = start(HOLDFAST_PROCESSES="1", DEADLINE="0.1"), tmp_path / "orphan"
    assert real.client().request("POST", f"/s{key}/run_program/send", str(tmp_path)).status == 202
    eventually(lambda: orphan.exists() and orphan.read_text(), "the program runs")
    supervisor.end(signal.SIGTERM)
    eventually(lambda: has_exited(int(orphan.read_text())), "the program has ended")


@pytest.mark.slow(20)
@pytest.mark.long
def test_a_hung_process_is_killed_after_the_shutdown_deadline(real, key, start):
    supervisor = start(HOLDFAST_PROCESSES="1", DEADLINE="0.1")
    (hung,) = pids(real, key)
    os.kill(hung, signal.SIGSTOP)
    try:
        os.kill(supervisor.pid, signal.SIGTERM)
        eventually(lambda: not supervisor.is_alive(), "the supervisor has exited")
        assert has_exited(hung)
    finally:
        with suppress(ProcessLookupError):
            os.kill(hung, signal.SIGCONT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"HOLDFAST_PROCESSES": "2", "FAILS_AGAIN": "1"}, "exited with status 1 before it served; stopping"),
        ({"HOLDFAST_PROCESSES": "2", "SENDS_AGAIN": "1"}, "is_main_process()"),
        ({"HOLDFAST_MEMORY_MAX": "1MiB"}, "but the program occupies"),
    ],
)
def test_a_program_that_cannot_serve_exits(environment, variables, message):
    ended = subprocess.run(
        COMMAND, env=os.environ | environment | variables, cwd=ROOT, capture_output=True, text=True, timeout=90
    )
    assert ended.returncode == 1
    assert message in ended.stderr


@pytest.mark.slow
def test_a_refused_process_stops_its_supervisor(start, environment):
    start()
    other_services = environment | {"SERVICE": "another", "HOLDFAST_PROCESSES": "1", "HOLDFAST_HEALTH_FILE": ""}
    ended = subprocess.run(COMMAND, env=os.environ | other_services, cwd=ROOT, capture_output=True, timeout=90)
    assert ended.returncode == 1


@pytest.mark.slow
def test_a_worker_without_a_node_is_alive_but_not_ready(environment, tmp_path):
    closed = {"HOLDFAST_CONNECT": f"127.0.0.1:{free_ports(1)}"}
    worker = Process("worker", COMMAND, tmp_path / "worker.log", environment | closed)
    worker.start()
    try:
        eventually(lambda: "serving" in worker.log.read_text(), "the worker has started", process=worker)
        assert (main(["health"]), main(["health", "--ready"])) == (0, 1)
    finally:
        worker.kill()
    assert main(["health"]) == 1, "its file is still fresh"


def test_the_probe_fails_for_an_app_that_is_silent_or_has_a_hung_process(tmp_path):
    path = tmp_path / "health"
    with closing(HealthFile(path)) as file:
        file.report(Health.READY)
        assert (find_problem(path, False), find_problem(path, True)) == (None, None)
        file.report(Health.READY, "process 7 is hung")
        assert (find_problem(path, False), find_problem(path, True)) == ("process 7 is hung", None)
        long_ago = time.time() - SILENT_SECONDS_MAX - 1
        os.utime(path, (long_ago, long_ago))
        assert "has not reported" in find_problem(path, True)


def test_the_probe_needs_its_variable(monkeypatch, capsys):
    monkeypatch.delenv("HOLDFAST_HEALTH_FILE", raising=False)
    assert main(["health"]) == 2
    assert "HOLDFAST_HEALTH_FILE" in capsys.readouterr().err


def test_variables_override_arguments():
    given = {"HOLDFAST_PROCESSES": " 3 ", "HOLDFAST_MEMORY_MAX": "", "HOLDFAST_CALLS_MAX": "1_000"}
    assert process_options(8, "2GiB", 5, given) == ProcessOptions(3, 2 << 30, 1000)
    assert not process_options(None, None, None, {}).needs_supervisor


@pytest.mark.parametrize(
    "arguments",
    [(0, None, None), (-1, None, None), (2.5, None, None), (True, None, None), (1000, None, None),
     (None, "much", None), (None, 0, None), (None, None, 0), (None, None, "many")],
)  # fmt: skip
def test_bad_options_are_refused(arguments):
    with pytest.raises(DefinitionError, match="HOLDFAST_"):
        process_options(*arguments, {})


def test_several_processes_need_a_worker(tmp_path):
    environment = {"SERVICE": "dialled", "HOLDFAST_PROCESSES": "2", "HOLDFAST_BIND": "127.0.0.1:0"}
    ended = subprocess.run(COMMAND, env=os.environ | environment, cwd=ROOT, capture_output=True, text=True, timeout=90)
    assert ended.returncode == 1
    assert "need a worker" in ended.stderr
