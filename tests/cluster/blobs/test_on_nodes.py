"""Claims and sweeps on real nodes."""

import re
import sys
from contextlib import ExitStack
from dataclasses import replace

import pytest

from benchmarks.harness.processes import Process
from holdfast import Blob, Embedded
from holdfast_cluster.core.security.tokens import make_token
from tests.cluster.blobs.app import notes, write
from tests.cluster.real_node import run_cli, start_node
from tests.cluster.security.tenants import entry
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def backdate_marks(store):
    marks = list(store.rglob("unclaimed-*"))
    for mark in marks:
        mark.rename(mark.with_name(re.sub(r"-\d+-", "-1-", mark.name, count=1)))
    return len(marks)


def test_an_operator_sweeps_and_erases_beside_other_runs_and_teams(tmp_path):
    (store := tmp_path / "store").mkdir()
    tokens = {name: make_token(name) for name in ("root", "team", "narrow", "plain")}
    entries = [
        entry(tokens["root"], "admin", more='namespaces = ["*"]'),
        entry(tokens["narrow"], "operator", ["notes"]),
    ]
    entries.append(entry(tokens["team"], "admin", more='namespaces = ["team"]'))
    entries.append(entry(tokens["plain"], "operator"))
    (tmp_path / "tokens.toml").write_text("".join(entries))
    with ExitStack() as stack:
        node = start_node(tmp_path, "--set", f"security.tokens={tmp_path}/tokens.toml", "--set", "node.partitions=3")
        stack.callback(node.process.kill)
        root, team, narrow, plain = (
            replace(node, environment={"HOLDFAST_TOKEN": each, "HOLDFAST_BLOBS": str(store)})
            for each in tokens.values()
        )
        files = {}
        for name, user in (("root", root), ("team", team)):
            environment = user.environment | {"HOLDFAST_CONNECT": node.address}
            worker = Process(
                name, [sys.executable, "-m", "tests.cluster.blobs.app"], tmp_path / f"{name}.log", environment
            )
            worker.start()
            stack.callback(worker.kill)
            eventually(lambda user=user: "notes" in user.cli("services", "list").out, "it is registered", 60, worker)
            for key in ("retained", "swept", "erased"):
                files[name, key] = re.search(r'scratch/[^"]+', user.done("call", f"notes/{key}/write"))[0]
            user.done("erase", "notes", "swept", "--yes")

        def gone():
            return {key for key, name in files.items() if not (store / name).parent.exists()}

        def delete_now(user, *key):
            return user.cli("blobs", "sweep", "--now", files[key].rpartition("/")[0])

        attributes = root.done("sql", "select * from sys_attributes")
        assert [each in attributes for each in ("first", "long_name", "scratch")] == [True, True, False]
        assert "is claimed by inv_" in delete_now(root, "root", "retained").err
        assert "namespace team" in delete_now(team, "root", "swept").err
        assert "namespace default" in delete_now(plain, "team", "swept").err
        assert "left 3 folders" in plain.done("blobs", "sweep", "--dry-run")
        assert narrow.cli("blobs", "sweep").code
        assert [root.done("blobs", "sweep").count("claimed by inv_"), backdate_marks(store), gone()] == [4, 2, set()]

        root.done("cluster", "pause")
        assert "is paused" in root.cli("blobs", "sweep").err
        assert "is paused" in delete_now(root, "root", "swept").err
        root.done("cluster", "resume")
        assert root.json("blobs", "sweep", "--dry-run")["totals"]["deleted"] == {"folders": 2, "bytes": 10}
        assert root.json("blobs", "sweep", "--dry-run", "--namespace", "default")["totals"]["deleted"]["folders"] == 1
        team.done("blobs", "sweep")
        assert gone() == {("team", "swept")}

        [advice] = re.findall(r"not erased: .*`holdfast (blobs .*)`", team.done("erase", "notes", "erased", "--yes"))
        team.done(*advice.split())
        root.done("blobs", "sweep")
        assert gone() == {("team", "swept"), ("team", "erased"), ("root", "swept")}
        assert (store / "kept").read_bytes() == b"draft"


def test_a_script_needs_no_store_and_sweeps_only_its_own_folder(tmp_path, monkeypatch):
    monkeypatch.delenv("HOLDFAST_BLOBS", raising=False)
    store, shared = tmp_path / "data/blobs", tmp_path / "shared"

    def script():
        return Embedded([notes], store.parent)

    with script() as client:
        draft = client.call(write["a"]).name
        assert Blob("kept").read() == b"draft"
        erased = run_cli("erase", "notes", "a", "--yes", "--address", f"unix:{store.parent}/sockets/node.sock")
        assert erased.code == 0, erased
    with script():
        pass
    assert backdate_marks(store) == 1

    store.symlink_to(store.rename(shared))
    with script():
        pass
    assert (shared / draft).exists()

    store.unlink()
    shared.rename(store)
    with script():
        pass
    assert [each.name for each in store.rglob("*") if each.is_file()] == ["kept"]
