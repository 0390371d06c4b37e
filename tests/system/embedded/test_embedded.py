"""`Embedded` with real processes: what continues, what is refused, and what is left behind."""

import asyncio
import os
import signal
import stat
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from benchmarks.harness.cluster import Cluster, Machine
from benchmarks.harness.processes import Process
from holdfast import (
    Client,
    Context,
    Embedded,
    Endpoint,
    FolderInUse,
    Interceptor,
    ObjectContext,
    RetryPolicy,
    Service,
    VirtualObject,
)
from holdfast_cluster.embedding import Folder
from tests.cluster.real_node import run_cli, start_node
from tests.waiting import eventually, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the tests find processes and sockets in /proc"),
]

SCRIPT = str(Path(__file__).with_name("script.py"))
counter = VirtualObject("counter")


@counter.handler
async def add(ctx: ObjectContext) -> int:
    count = (await ctx.get("count", int) or 0) + 1
    ctx.set("count", count)
    return count


@counter.handler
async def await_word(ctx: ObjectContext) -> str:
    return await ctx.signal("word", str)


@pytest.fixture(autouse=True)
def cached_bytecode(monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)


@pytest.fixture
def script(tmp_path):
    """Start the script, and return it once its second step has begun, which then waits."""
    (tmp_path / "hold").touch()
    (tmp_path / "linger").touch()
    process = Process("script", [sys.executable, SCRIPT, "data"], tmp_path / "script.log", cwd=tmp_path)

    def start(*arguments):
        process.command += arguments
        process.start()
        eventually(lambda: "second" in notes(tmp_path), "the second step begins", process=process)
        return process

    yield start
    process.kill()
    (tmp_path / "linger").unlink()


def notes(directory):
    return (directory / "notes").read_text().split() if (directory / "notes").exists() else []


def finish_script(directory, folder="data", may_have_ended=False):
    (directory / "hold").unlink()
    done = subprocess.run([sys.executable, SCRIPT, folder], cwd=directory, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
    said = done.stderr.splitlines()
    assert said, "the script says that it has continued"
    assert all("continues inv_" in line or (may_have_ended and "stored result" in line) for line in said), said


def nodes_in(folder):
    """Return the ids of the live processes whose working directory is the folder."""
    found = []
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):
            if link.readlink() == folder:
                found.append(int(link.parent.name))
    return found


def network_sockets(pid):
    tables = [table for name in ("tcp", "tcp6", "udp", "udp6") if (table := Path(f"/proc/{pid}/net/{name}")).exists()]
    inodes = {f"socket:[{line.split()[9]}]" for table in tables for line in table.read_text().splitlines()[1:]}
    return inodes & {os.readlink(link) for link in Path(f"/proc/{pid}/fd").iterdir()}


def test_a_killed_script_leaves_no_node_and_continues_in_its_moved_folder(script, tmp_path):
    running = script("fork")
    [node] = nodes_in(tmp_path / "data")
    assert not network_sockets(node) | network_sockets(running.pid)
    assert not [path for path in (tmp_path / "data").rglob("*") if path.is_dir() and path.stat().st_mode & 0o077]
    with pytest.raises(FolderInUse, match="another program"), Embedded([counter], tmp_path / "data"):
        pass
    listed = run_cli("invocations", "list", "--json", "--address", f"unix:{tmp_path}/data/sockets/node.sock")
    assert [each["status"] for each in listed.json["invocations"]] == ["running"]

    running.kill()
    eventually(lambda: not nodes_in(tmp_path / "data"), "the node exits, although a fork of its owner lives")
    moved = "a long name, 100% odd? " + "x" * 120
    (tmp_path / "data").rename(tmp_path / moved)
    finish_script(tmp_path, moved)
    assert notes(tmp_path) == ["first", "second", "second"]
    assert not nodes_in(tmp_path / moved)


def test_a_start_waits_for_the_node_of_a_killed_owner(script, tmp_path):
    running = script()
    [orphan] = nodes_in(tmp_path / "data")
    os.kill(orphan, signal.SIGSTOP)
    try:
        running.kill()
        (tmp_path / "hold").unlink()
        running.start()
        eventually(lambda: "-> FLOCK" in Path("/proc/locks").read_text(), "the new node waits", process=running)
    finally:
        os.kill(orphan, signal.SIGCONT)
    eventually(lambda: not running.is_alive(), "the script ends")
    assert running.log.read_text().splitlines()[1:] == ["done"], "the first line says that it continues"


@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_lets_a_running_step_finish_unless_it_is_pressed_again(script, tmp_path, times):
    running = script()
    for pid in (running.pid, *nodes_in(tmp_path / "data")):
        os.kill(pid, signal.SIGINT)
    eventually(lambda: "waiting for running steps" in running.log.read_text(), "it explains", process=running)
    if times == 1:
        (tmp_path / "hold").unlink()
    else:
        os.kill(running.pid, signal.SIGINT)
    eventually(lambda: not running.is_alive(), "the script ends", seconds=20)
    assert running.log.read_text().endswith("KeyboardInterrupt\n")
    assert not nodes_in(tmp_path / "data")
    (tmp_path / "hold").touch()
    finish_script(tmp_path, may_have_ended=times == 1)
    assert notes(tmp_path) == ["first", *["second"] * times]


def versions_of_a_service(is_fixed, ran):
    """Return a service whose handlers fail in different ways unless it ``is_fixed``."""
    service, slowly = Service("jobs"), RetryPolicy(initial_interval="1h")

    def step() -> str:
        return "fixed" if is_fixed else str(1 / 0)

    @service.handler(retry=RetryPolicy(max_attempts=1))
    async def pauses(ctx: Context) -> str:
        await ctx.run(ran.append, "pauses")
        return step()

    @service.handler(retry=slowly)
    async def backs_off(ctx: Context) -> str:
        return step()

    @service.handler
    async def step_backs_off(ctx: Context) -> str:
        return await ctx.step(retry=slowly)(step)

    return service


async def reach(handle, status):
    async with asyncio.timeout(60):
        while (await handle.status()).status != status:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_failing_work_continues_with_the_fixed_code_unless_an_operator_has_paused_it(tmp_path):
    ran, ids = [], []
    async with Embedded([versions_of_a_service(False, ran)], tmp_path) as client:
        for name in ("pauses", "backs_off", "step_backs_off", "backs_off"):
            handle = await client.send_by_name("jobs", name)
            await reach(handle, "paused" if name == "pauses" else "backing_off")
            ids.append(handle.id)
        await handle.pause()
    async with Embedded([counter], tmp_path) as client:  # Another program's block does the work no harm.
        assert await client.call(add["a"]) == 1
    async with Embedded([versions_of_a_service(True, ran)], tmp_path) as client:
        assert [await client.attach(each, timeout=60) for each in ids[:3]] == ["fixed"] * 3
        assert (await client.status(ids[3])).status == "paused"
    assert ran == ["pauses"]


async def test_a_notebook_reruns_its_cells_inside_a_running_loop(tmp_path, monkeypatch):
    monkeypatch.delattr(sys.modules["__main__"], "__file__", raising=False)
    notebook = {"__name__": "__main__", "Context": Context, "words": Service("words")}
    block = Embedded([notebook["words"]], tmp_path)
    for word in ("one", "two"):
        exec(f"@words.handler\nasync def say(ctx: Context) -> str: return {word!r}", notebook)  # noqa: S102
        client = ExitStack().enter_context(block)  # It stays open for later cells.
        with pytest.raises(FolderInUse, match="this program"), block:
            pass
        assert client.call(notebook["say"]) == word
        client.close()
        assert not nodes_in(tmp_path)


async def test_a_long_block_ignores_the_environment_and_outlives_its_node(tmp_path, monkeypatch):
    for name, value in {
        "CONNECT": "127.0.0.1:1",
        "NAMESPACE": "other",
        "CA": "missing.pem",
        "CERTIFICATE": "missing.pem",
        "NODE_PARTITIONS": "none",
    }.items():
        monkeypatch.setenv(f"HOLDFAST_{name}", value)
    threads = set()

    class Doubled(Interceptor):
        async def handler(self, ctx, call, proceed):
            threads.add(threading.current_thread())
            return 2 * await proceed()

    async with Embedded([counter], tmp_path, interceptors=[Doubled()], settings={"node.partitions": 2}) as client:
        assert await client.call(add["a"]) == 2
        os.kill(*nodes_in(tmp_path), signal.SIGKILL)
        assert await client.call(add["a"], idempotency_key="again") == 4
    assert threads == {threading.current_thread()}
    assert len(list((tmp_path / "partitions").iterdir())) == 2
    assert not nodes_in(tmp_path)


async def test_a_start_that_fails_or_is_cancelled_releases_everything(tmp_path):
    with pytest.raises(ValueError, match=r"listen\.host"):
        async with Embedded([counter], tmp_path, settings={"listen.host": "127.0.0.1"}):
            pass
    starting = asyncio.create_task(Embedded([counter], tmp_path).__aenter__())
    await until(lambda: nodes_in(tmp_path))
    starting.cancel()
    await asyncio.wait([starting])
    assert not nodes_in(tmp_path)
    Folder(tmp_path).close()


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_only_the_owner_can_reach_the_sockets_of_an_existing_folder(tmp_path, monkeypatch, platform):
    monkeypatch.setattr(sys, "platform", platform)
    sockets = tmp_path / "sockets"
    sockets.mkdir()
    sockets.chmod(0o777)
    folder = Folder(tmp_path)
    alias = Path(folder.node_address.removeprefix("unix:")).parent
    assert alias.samefile(sockets)
    folder.close()
    assert stat.S_IMODE(sockets.stat().st_mode) == 0o700
    assert not alias.exists()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(PermissionError, match="another user"):
        Folder(tmp_path)


def test_a_folder_that_a_server_uses_is_refused(tmp_path):
    server = start_node(tmp_path)
    try:
        with pytest.raises(FolderInUse), Embedded([counter], tmp_path / "data"):
            pass
    finally:
        server.process.kill()


@pytest.mark.slow(20)
async def test_a_server_takes_over_the_folder_and_grows_to_three_nodes(tmp_path):
    cluster = Cluster(tmp_path, [Machine()])
    async with Embedded([counter], cluster.data(0)) as client:
        assert await client.call(add["a"]) == 1
        waiting = await client.send(await_word["b"])
        await reach(waiting, "running")

    def is_replicated():
        status = run_cli("cluster", "status", "--json", "--address", cluster.grpc[0])
        partitions = status.json["partitions"] if status.out else []
        return [sum(replica["voter"] for replica in each["replicas"]) for each in partitions] == [3] * 4

    def grow():
        first = cluster.nodes[0]
        first.command = [*first.command, "--set", f"cluster.nodes=node-1=127.0.0.1:{cluster.ports[0] + 3}"]
        cluster.start()
        eventually(lambda: "coordinates the cluster" in first.log.read_text(), "the node coordinates")
        for _ in range(2):
            cluster.add(f"cluster.join=node-1=127.0.0.1:{cluster.ports[0] + 3}")
        eventually(is_replicated, "all three nodes host every partition", 200)
        cluster.wait_until_ready(range(3))
        first.kill()

    try:
        await asyncio.to_thread(grow)
        address = cluster.grpc[1]
        async with Endpoint([counter]).running("127.0.0.1:0") as port, Client(address) as client:
            embedded = (await client.status(waiting.id)).deployment
            command = ("deployments", "move", embedded, f"127.0.0.1:{port}", "--address", address)
            await asyncio.to_thread(eventually, lambda: run_cli(*command).code == 0, "the deployment moves")
            await client.signal(waiting.id, "word", "hello")
            assert await client.attach(waiting.id, timeout=60) == "hello"
            assert await client.call(add["a"], idempotency_key="two") == 2
    finally:
        cluster.close()
    with pytest.raises(OSError, match="belongs to a cluster"):
        async with Embedded([counter], cluster.data(0)):
            pass
