"""Large files and tables pass between two workers that share only a bucket, while those are killed and frozen."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import asdict

import obstore
import pytest

from benchmarks.harness.processes import ROOT, Process
from holdfast import Blob
from holdfast_proto import admin_pb2
from tests.cluster.backup.fake_cloud import isolate
from tests.cluster.real_node import start_node
from tests.system.backup.seaweed import BUCKET, s3_server
from tests.tools import tool
from tests.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.slow(120), pytest.mark.timeout(1200), pytest.mark.needs("seaweedfs")]

SECONDS_MAX = 300
JOURNAL_BYTES_MAX = 10_000
ROWS = 5_000_000


def local_copies(worker):
    return list(worker.cwd.glob("tmp/**/*"))


def stored(prefix=None):
    bucket = obstore.store.from_url(os.environ["HOLDFAST_BLOBS"], client_options={"allow_http": True})
    return {each["path"] for each in bucket.list(prefix).collect()}


def gates(worker):
    return list(worker.cwd.glob("gate-*"))


def open_gates(worker):
    for gate in gates(worker):
        gate.unlink()


def kill(worker):
    worker.kill()
    open_gates(worker)


class Fleet:
    """A node and its two workers, whose transfers go on only while a method here waits."""

    def __init__(self, directory):
        self.node = start_node(directory)
        self.workers = []
        self.runs = []

    def serve(self, module):
        for name in ("one", "two"):
            home = self.node.directory / name
            (home / "tmp").mkdir(parents=True)
            variables = {"HOLDFAST_CONNECT": self.node.address, "HOLDFAST_VERSION": "1", "TMPDIR": f"{home}/tmp"}
            command = [sys.executable, "-m", "tests.system.blobs.gated_worker", module]
            self.workers.append(Process(name, command, home / "app.log", variables | {"PYTHONPATH": str(ROOT)}, home))
            self.workers[-1].start()
        self.wait_for_workers()

    def wait_for_workers(self):
        def count():
            return sum(len(each["workers"]) for each in self.node.json("workers", "list")["versions"])

        eventually(lambda: count() == 2, "both workers are connected", SECONDS_MAX)

    def send(self, target, value):
        self.runs.append(self.node.done("send", target, json.dumps(value)))

    def detail(self):
        with self.node.stubs() as (_, admin):
            return admin.GetInvocation(admin_pb2.GetInvocationRequest(id=self.runs[-1], whole=True), timeout=60)

    def journal(self):
        return b"".join(entry.raw for entry in self.detail().journal)

    def run_until(self, name, *workers):
        """Let these workers pass all other gates, and return the one that reaches this gate."""

        def arrived():
            for worker in workers:
                worker.check_alive()
                for gate in gates(worker):
                    if gate.name == f"gate-{name}":
                        return worker
                    gate.unlink()
            return None

        return eventually(arrived, f"a worker reaches {name}", SECONDS_MAX)

    def finish(self):
        """Return the result of the latest run."""

        def has_ended():
            for worker in self.workers:
                open_gates(worker)
            return self.detail().invocation.completed_at_ms

        eventually(has_ended, "the run ends", SECONDS_MAX)
        assert len(self.journal()) < JOURNAL_BYTES_MAX
        return self.node.json("invocations", "attach", self.runs[-1])["value"]

    def disturb(self, step, reader):
        """Make the latest run change its worker three times. ``reader`` is the step that reads what ``step`` puts."""
        earlier = stored("scratch")
        first = self.run_until(f"{step}-read", *self.workers)
        [second] = (each for each in self.workers if each is not first)
        kill(first)
        assert any(each.is_file() for each in local_copies(first))

        self.run_until(f"{step}-write", second)
        first.start()
        self.wait_for_workers()
        os.kill(second.pid, signal.SIGSTOP)
        self.run_until(f"{reader}-read", first)
        [recorded] = stored("scratch") - earlier
        eventually(lambda: recorded.encode() in self.journal(), "the successor's file is recorded")

        open_gates(second)
        os.kill(second.pid, signal.SIGCONT)
        [late] = eventually(lambda: stored("scratch") - earlier - {recorded}, "the late upload ends", SECONDS_MAX)
        self.wait_for_workers()

        kill(self.run_until("keep-write", first))
        self.run_until("keep-write", second)  # It has read a temporary blob of the other worker.
        assert late.encode() not in self.journal()
        first.start()

    def check_that_only_named_blobs_remain(self, *blobs):
        self.wait_for_workers()
        eventually(lambda: not any(map(local_copies, self.workers)), "no local copy is left")
        before = stored()
        folders = {name.rpartition("/")[0] for name in stored("scratch")}
        sweep = ("blobs", "sweep", *(f"--now={each}" for each in folders))
        assert len(folders) == len(self.runs)
        assert (self.node.cli(*sweep).code, stored()) == (1, before)
        self.node.done("invocations", "purge", "--status=succeeded", "--yes")  # The runs' callees have claims too.
        self.node.done(*sweep)
        assert stored() == {each.name for each in blobs}


@pytest.fixture(scope="module")
def s3_environment(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("seaweedfs")) as environment:
        yield environment


@pytest.fixture
def fleet(s3_environment, tmp_path, monkeypatch):
    isolate(monkeypatch, **s3_environment, HOLDFAST_BLOBS=f"s3://{BUCKET}/{tmp_path.name}")
    started = Fleet(tmp_path)
    yield started
    for process in (*started.workers, started.node.process):
        process.kill()
        print(f"--- {process.name}\n{process.log.read_text()[-4000:]}")


@pytest.mark.needs("ffmpeg")
def test_an_episode_of_100_mb(fleet, tmp_path):
    recording = tmp_path / "talk.wav"
    sound = ["-f", "lavfi", "-i", "sine=duration=350:sample_rate=48000:beep_factor=3", "-ac", "2", "-c:a", "pcm_s24le"]
    subprocess.run([tool("ffmpeg"), "-nostdin", "-v", "error", *sound, recording], check=True)
    upload = Blob.put(recording, "uploads/kelp/talk.wav")
    assert upload.size > 100_000_000
    episode = {"show": "kelp", "title": "Roots", "cents": 500, "recording": asdict(upload)}
    fleet.serve("examples.podcast.app")
    for key in ("calm", "disturbed"):
        fleet.node.done("call", f"episode/{key}/review", "true")

    fleet.send("episode/calm/run", episode)
    calm = Blob(**fleet.finish()["audio"])
    fleet.send("episode/disturbed/run", episode)
    fleet.disturb("transcode", reader="keep")
    disturbed = Blob(**fleet.finish()["audio"])

    assert disturbed == Blob("public/kelp/disturbed.mp3", calm.size, calm.sha256)
    assert len(disturbed.read()) == pytest.approx(350 * 192_000 / 8, rel=0.01)
    fleet.check_that_only_named_blobs_remain(upload, calm, disturbed)


def test_a_table_of_five_million_rows(fleet, tmp_path):
    import numpy as np
    import pandas as pd

    cents = np.random.default_rng(0).integers(100_000, size=ROWS)
    country = pd.Categorical.from_codes(cents % 3, ["de", "fr", "jp"])
    table = pd.DataFrame({"order": np.arange(ROWS), "country": country, "cents": np.where(cents % 10, cents, np.nan)})
    table.to_parquet(tmp_path / "orders.parquet")
    upload = Blob.put(tmp_path / "orders.parquet", "uploads/orders.parquet")
    fleet.serve("tests.system.blobs.tables")

    fleet.send("orders/calm/run", asdict(upload))
    calm = Blob(**fleet.finish())
    fleet.send("orders/disturbed/run", asdict(upload))
    fleet.disturb("load", reader="clean")
    disturbed = Blob(**fleet.finish())

    assert disturbed == Blob("public/disturbed.arrow", calm.size, calm.sha256)
    assert disturbed.read(pd.DataFrame).equals(table.dropna(ignore_index=True))
    fleet.check_that_only_named_blobs_remain(upload, calm, disturbed)
