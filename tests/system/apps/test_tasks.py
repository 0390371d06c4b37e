"""Tasks find their node in each kind of process: a web app, a fork of it, a worker, and a script."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.processes import Process
from holdfast import (
    Client,
    Credentials,
    Embedded,
    Endpoint,
    IngressError,
    Service,
    SyncClient,
    TerminalError,
    UsageError,
)
from holdfast._client.task_sends import FROM_ENVIRONMENT
from tests.cluster.real_node import run_cli
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.system.harness.site import create
from tests.waiting import eventually

WEB_APP = """
import asyncio, atexit, multiprocessing, sys, threading
from jobs import export
assert threading.active_count() == 1

def view(user):
    return export.send(user).result()

async def async_view(user):
    return await (await export.asend(user)).result()

atexit.register(lambda: print(view(6)))
print(view(1), asyncio.run(async_view(2)), asyncio.run(async_view(3)), flush=True)
with multiprocessing.get_context("fork").Pool(1) as pool:
    print(pool.apply(view, [4]), pool.apply(export, [5]))
"""
DJANGO_APP = """
import django
from django.conf import settings
from jobs import export

class Refusing:
    def encode(self, data):
        raise LookupError("the project's codec")

settings.configure(INSTALLED_APPS=["holdfast.django"], HOLDFAST_CODEC=Refusing)
django.setup()
export.send(1)
"""


class Reversing:
    def __init__(self):
        self.encoded = []

    def encode(self, data):
        self.encoded.append(data)
        return data[::-1]

    def decode(self, data):
        return data[::-1]


def make_jobs(name="jobs", **options):
    jobs = Service(name, **options)

    @jobs.task
    def measure(text: str) -> int:
        return len(text)

    @jobs.task(raises=Exception)
    async def forward() -> int:
        measure.send("blocking")
        return await (await measure.asend("secret")).result()

    return jobs, measure, forward


def test_the_manuals_site_serves_threads_event_loops_and_forks(tmp_path, request):
    found = list(blocks(ROOT / "docs/handlers/tasks.md"))
    (tmp_path / "jobs.py").write_text(found[0].text)
    program, script, test = (each.text for each in found if Path(__file__).name in each.argument)
    (tmp_path / "worker.py").write_text(program)
    (tmp_path / "test_jobs.py").write_text(test)
    export, *commands = script.splitlines()
    worker = Process("site", [sys.executable, "worker.py"], tmp_path / "site.log", cwd=tmp_path)
    request.addfinalizer(worker.stop)
    worker.start()
    eventually(lambda: "registered version" in worker.log.read_text(), "the worker serves", seconds=120, process=worker)

    def shell(*lines, program=""):
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PROGRAM": program}
        command = ["sh", "-ec", "\n".join((export, *lines))]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120, check=False
        )

    shown = shell(*commands)
    assert "exports/7.csv" in shown.stdout, shown.stderr
    assert "jobs/export" in shown.stdout, shown.stderr
    tested = shell("python -m pytest")
    assert "2 passed" in tested.stdout, tested.stdout
    web = shell('python -W ignore::DeprecationWarning -c "$PROGRAM"', program=WEB_APP)
    assert (web.returncode, web.stderr) == (0, "")
    assert web.stdout.split() == [f"exports/{user}.csv" for user in range(1, 7)]
    assert "LookupError: the project's codec" in shell('python -c "$PROGRAM"', program=DJANGO_APP).stderr


def test_a_script_sends_to_its_own_node_with_its_codec(tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_ADDRESS", f"unix:{tmp_path}/absent")
    (jobs, measure, forward), codec = make_jobs(), Reversing()
    with Embedded([jobs], tmp_path / "data", codec=codec):
        job = forward.send()
        assert job.result() == 6
    assert b'"secret"' in codec.encoded
    with pytest.raises(RuntimeError, match="closed"):
        job.status()

    async def script():
        async with Embedded([jobs], tmp_path / "data", codec=codec):
            assert await (await forward.asend()).result() == 6
            with pytest.raises(UsageError, match="asend"):
                measure.send("a").result(timeout=5)

    asyncio.run(script())


def test_a_worker_sends_with_its_own_settings_unless_the_service_has_a_client(tmp_path, monkeypatch, request):
    monkeypatch.setattr(FROM_ENVIRONMENT, "create", SyncClient)  # Django's tests leave their project's codec there.
    request.addfinalizer(FROM_ENVIRONMENT.close)
    tokens = str(tmp_path / "tokens.toml")
    monkeypatch.setenv("HOLDFAST_ADDRESS", f"unix:{tmp_path}/absent")

    def credentials_of(role, *options):
        return Credentials(token=run_cli("token", role, "--role", role, "--file", tokens, *options).out.strip())

    admin, ingress = credentials_of("admin"), credentials_of("ingress")
    worker, codec = credentials_of("worker", "--service", "jobs*"), Reversing()

    async def forward_in(name, credentials, namespace=None, **options):
        jobs, _, forward = make_jobs(name, **options)
        endpoint = Endpoint(
            [jobs], connect=site.address, credentials=credentials, codec=codec, version=name, namespace=namespace
        )
        async with endpoint.running(), Client(site.address, credentials=admin, namespace=namespace) as client:
            while not endpoint.is_ready:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            return await client.call(forward)

    async def with_async_client():
        async with Client(site.address, credentials=ingress, codec=codec) as client:
            _, measure, _ = make_jobs("jobs1", client=client)
            assert (await measure.options(delay="1h").asend("a")).execution_time_ms > 0
            with pytest.raises(UsageError, match="SyncClient"):
                measure.send("a")

    with create(tmp_path, "--set", f"security.tokens={tokens}") as site:
        site.node.start()
        access = {"HOLDFAST_ADDRESS": site.address, "HOLDFAST_TOKEN": admin.token}
        eventually(
            lambda: run_cli("services", "list", environment=access).code == 0, "the node serves", process=site.node
        )
        assert asyncio.run(forward_in("jobs1", admin)) == 6
        assert b'"secret"' in codec.encoded
        assert asyncio.run(forward_in("jobs4", admin, namespace="shop")) == 6
        with pytest.raises(TerminalError, match=r"roles admin, operator, ingress$"):  # It sends, but gets no result.
            asyncio.run(forward_in("jobs2", worker))
        with (
            SyncClient(site.address, credentials=worker) as client,
            pytest.raises(TerminalError, match="a token that names other"),
        ):
            asyncio.run(forward_in("other", admin, client=client))
        with SyncClient(site.address, credentials=ingress, codec=codec) as client:
            assert asyncio.run(forward_in("jobs3", worker, client=client)) == 6
        asyncio.run(with_async_client())
        _, measure, _ = make_jobs("jobs1")
        with pytest.raises(IngressError):
            measure.options(timeout=0.01).send("a")
        monkeypatch.setenv("HOLDFAST_ADDRESS", site.address)
        monkeypatch.setenv("HOLDFAST_TOKEN", ingress.token)
        with pytest.raises(IngressError, match="has a codec"):  # It has reached the node, with its token.
            measure.send("a")
