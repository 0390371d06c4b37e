"""The supervisor's restart policy, with scripted processes, and the settings of a server with several processes."""

import os
import socket
import sys

import pytest

from benchmarks.harness.processes import free_ports
from holdfast_cluster.core.config.loading import ConfigError, load
from holdfast_cluster.node.processes import supervisor
from holdfast_cluster.node.processes.layout import ProcessLayout

SCRIPT = """
import json, os, pathlib, signal, sys
layout = json.loads(sys.stdin.readline())
runs = pathlib.Path(layout["server"]["node"]["data_dir"], "runs")
if layout["number"] == 0:
    os.write(0, b"expand\\nready\\n")
    while True:
        os.write(0, b"heartbeat\\n")
        signal.sigtimedwait([], 0.01)
with runs.open("a") as file:
    file.write("x")
exec(sys.argv[runs.stat().st_size])
"""


@pytest.fixture
def supervise(tmp_path, monkeypatch):
    """Return a function that runs a server whose second process executes one statement per start."""
    monkeypatch.setattr(supervisor, "RESTART_SECONDS_MIN", 0.001)
    monkeypatch.setattr(supervisor, "set_up_logging", lambda *_: None)

    def run(*statements: str, port: int = 0) -> tuple[int, int]:
        monkeypatch.setattr(supervisor, "PROCESS_COMMAND", (sys.executable, "-S", "-c", SCRIPT, *statements))
        (tmp_path / "runs").touch()
        config = load(None, {}, {"node.data_dir": str(tmp_path), "node.processes": 2, "listen.port_base": port})
        return supervisor.main(config), (tmp_path / "runs").stat().st_size

    return run


STOP_SERVER = f"os.kill({os.getpid()}, signal.SIGTERM); signal.pause()"


KILLED = "os.kill(os.getpid(), 9)"


def test_a_process_that_recovers_between_its_deaths_is_restarted_however_often(supervise, monkeypatch):
    monkeypatch.setattr(supervisor, "STABLE_SECONDS", 1e-9)
    kills = [f"os.write(0, b'idle\\n'); os.read(0, 1); {KILLED}"]
    kills *= supervisor.FAILURES_MAX + 1
    assert supervise(*kills, STOP_SERVER) == (0, len(kills) + 1)


@pytest.mark.parametrize("death", ["sys.exit(1)", "sys.exit(0)", "sys.exit(99)", KILLED])
@pytest.mark.slow
def test_the_server_fails_when_a_process_keeps_dying(supervise, death):
    assert supervise(*[death] * 9, STOP_SERVER) == (1, supervisor.FAILURES_MAX)


def test_the_time_for_which_a_process_hangs_is_no_recovery(supervise, monkeypatch):
    monkeypatch.setattr(supervisor, "STABLE_SECONDS", 1e-9)
    assert supervise(*[f"signal.sigtimedwait([], 0.01); {KILLED}"] * 9, STOP_SERVER) == (1, supervisor.FAILURES_MAX)


def test_the_server_is_refused_when_a_process_cannot_start(supervise):
    assert supervise("sys.exit(2)") == (2, 1)


def test_the_server_fails_when_a_process_cannot_start_again(supervise):
    assert supervise("os.write(0, b'ready\\n'); sys.exit(1)", "sys.exit(2)") == (1, 2)


def test_a_hung_process_is_killed_and_restarted(supervise, monkeypatch, caplog):
    monkeypatch.setattr(supervisor, "CHECK_SECONDS", 0.01)
    monkeypatch.setattr(supervisor, "FAILURES_MAX", 50)
    # On a stalled machine any start may be killed too, so only the end and the reason are certain.
    code, _ = supervise("signal.pause()", *["sys.exit(2)"] * 50)
    assert code == 2
    assert "node-1+1 has hung" in caplog.text


def test_a_port_that_another_server_shares_is_refused(supervise, caplog):
    port = free_ports(4)
    with socket.create_server(("127.0.0.1", port), reuse_port=True):
        assert supervise(port=port) == (2, 0)
    assert "listen.http_port" in caplog.text


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"node.processes": 8}, "only 4 partitions"),
        ({"node.processes": 6}, "holdfast restore URL --partitions 8"),
        ({"node.processes": 0}, "from 1 to 64"),
        ({"node.role": "log"}, "role log"),
        ({"node.name": "n" * 61}, "at most 60"),
        ({"cluster.join": "other=127.0.0.1:5122", "listen.port_base": 0}, "other than 0"),
        ({"cluster.join": "other=127.0.0.1:5122", "listen.fabric_port": 8079}, "listen.http_port is 8080"),
        ({"cluster.join": "other=127.0.0.1:5122", "listen.fabric_port": 65535}, "last port"),
    ],
)
def test_unusable_settings_are_refused_with_the_reason(settings, reason):
    with pytest.raises(ConfigError, match=reason) as refusal:
        load(None, {}, {"node.processes": 2} | settings)
    assert refusal.value.key == "node.processes"


def test_a_process_advertises_the_servers_host_with_its_own_port():
    settings = {"node.processes": 3, "cluster.join": "other=10.0.0.2:5122", "cluster.address": "[fd00::1]:7000"}
    config = ProcessLayout(load(None, {}, settings), 2, (0, 1, 2), "/sockets", 1).node_config()
    assert (config.node.name, config.node.data_dir) == ("node-1+2", "holdfast-data/processes/2")
    assert (config.listen.fabric, config.cluster.address) == (5124, "[fd00::1]:7002")
    assert config.cluster.join == "other=10.0.0.2:5122,node-1=[fd00::1]:7000,node-1+1=[fd00::1]:7001"
