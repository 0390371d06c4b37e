"""The nodes and the command line of the previous release work on while there are troubles that they don't know."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process
from holdfast_cluster.admin.troubles.watch import EXCHANGE, Exchange
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.troubles.announcer import Record
from holdfast_cluster.core.troubles.kinds import KINDS, WARNING, describe, key_of
from holdfast_cluster.node.node import Node
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.cluster.troubles.test_on_nodes import settings
from tests.system.harness.releases import PREVIOUS, SIXTH, environment_of
from tests.waiting import SECONDS_MAX, until
from tests.webhook_receiver import receiving

pytestmark = [pytest.mark.slow, pytest.mark.needs("git history")]

HOLDFAST = str(Path(sys.executable).with_name("holdfast"))


def run(release: str, directory: Path, *command: str, code: int = 0) -> str:
    environment = os.environ | environment_of(release, directory)
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (code, False), done
    return done.stdout


def test_each_kind_that_came_after_the_sixth_release_is_declared_new(tmp_path: Path) -> None:
    program = "from holdfast_proto.admin_pb2 import Trouble; print(Trouble.Kind.values())"
    known = json.loads(run(SIXTH, tmp_path, sys.executable, "-c", program))
    assert {number for number, kind in KINDS.items() if kind.is_new} == KINDS.keys() - known


@pytest.mark.long
@pytest.mark.slow(60)
async def test_a_watcher_and_a_command_line_of_the_previous_release_survive_new_kinds(tmp_path, monkeypatch) -> None:
    kinds = [number for number, kind in KINDS.items() if kind.is_new]

    def troubles() -> list[pb.Trouble]:
        return [describe(pb.Trouble(kind=each, subject="n1", service="s", handler="h", since_ms=1)) for each in kinds]

    async with AsyncExitStack() as stack:
        receiver = stack.enter_context(receiving())
        of_old, *of_new = settings(tmp_path, 3, receiver)
        command = [HOLDFAST, "server", *(f"--set={name}={value}" for name, value in of_old.items())]
        old = Process("n0", command, tmp_path / "n0.log", environment_of(PREVIOUS, tmp_path))
        old.start()
        stack.callback(old.kill)
        nodes = await asyncio.gather(*(Node.start(load(None, {}, each)) for each in of_new))
        stack.push_async_callback(lambda: asyncio.gather(*(each.stop() for each in nodes)))
        await until(lambda: not any(each.administration.trouble_watch._is_watcher for each in nodes))
        monkeypatch.setattr(nodes[0].administration.attention, "troubles", troubles)

        # A watcher of this release shares its list and its announcements, and then the old node takes over.
        records = [Record(key_of(each), wall_clock_ms(), True, WARNING, "RESOLVED unknown: it") for each in troubles()]
        shared = Exchange((False, "a"), records, pb.ListTroublesResponse(troubles=troubles()).SerializeToString())
        await nodes[0].core.others.call("n0", EXCHANGE, shared)
        for port in (of_old["listen.port_base"] + 1, nodes[0].grpc.port):
            for words in (["status"], ["status", "--json"], ["cluster", "status"]):
                sees_error = port == nodes[0].grpc.port  # The new kind FILES_GONE is an error.
                command = [HOLDFAST, *words, f"--address=127.0.0.1:{port}"]
                await asyncio.to_thread(run, PREVIOUS, tmp_path, *command, code=int(sees_error))
        kinds.append(pb.Trouble.CERTIFICATE_EXPIRING)
        await until(lambda: receiver.lines("WARNING certificate_expiring"))
        kinds.pop()
        await until(lambda: receiver.lines("RESOLVED certificate_expiring"))
        assert not receiver.lines("RESOLVED unknown")
        assert "Traceback" not in old.log.read_text()
