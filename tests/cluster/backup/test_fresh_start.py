"""Nodes that start empty beside their cluster's backup report that, or wait, until an operator decides."""

import asyncio
import json
import re
import shutil
from unittest.mock import AsyncMock, Mock

import httpx
import pytest

from holdfast_cluster.admin.cluster import founding
from holdfast_cluster.core.backup.archive_names import new_archive_name, newest_archives
from holdfast_cluster.core.coordination.metadata import Addresses, NodeRow
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_partition_processor.model import tables as t
from tests.cluster.backup.site import Site, flush, shorten_retries, write
from tests.cluster.node.local_nodes import LocalNodes
from tests.waiting import SECONDS_MAX, until


class Cluster(LocalNodes):
    def __init__(self, directory, count, beside_backup):
        self.site = Site(directory)
        settings = {"backup.url": self.site.url, "backup.interval": "50ms", "node.partitions": 2}
        super().__init__(directory, count, settings | {"founding.beside_backup": beside_backup})

    async def run(self, *arguments):
        return await self.site.run(*arguments, "--json", "--address", self.grpc(self.names[-1]))

    async def trouble(self):
        """Return the reason of the trouble, which must be the error that `holdfast status` names, or else None."""
        result = await self.run("status")
        troubles = json.loads(result.stdout or "{}").get("troubles", [])
        if "empty_beside_backup" not in [each["kind"] for each in troubles]:
            return None
        assert (result.exit_code, troubles[0]["kind"]) == (1, "empty_beside_backup")
        assert "`holdfast restore ARCHIVE`" in result.stderr
        return troubles[0]["reason"]

    async def reports(self, text):
        async with asyncio.timeout(SECONDS_MAX):
            while text not in (await self.trouble() or ""):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def accept(self):
        return json.loads((await self.run("backup", "accept-fresh-start")).stdout)["changed"]

    async def is_untroubled(self):
        await flush((await self.ready())[0])
        return await self.trouble() is None and (await self.run("backup", "status")).exit_code == 0

    async def lose(self, *names):
        await self.stop(*names)
        for name in names or self.names:
            shutil.rmtree(self.directory / name)

    async def restore(self, archive):
        options = ("--data-dir", f"{self.directory}/node-1", "--set", "log.segment_size=1MiB")
        assert (await self.site.run("restore", archive, *options)).exit_code == 0

    def break_store(self):
        store = self.directory / "backups"
        store.rename(self.directory / "unmounted")
        store.touch()

    def repair_store(self):
        (self.directory / "backups").unlink()
        (self.directory / "unmounted").rename(self.directory / "backups")


@pytest.fixture
async def archive(tmp_path, monkeypatch):
    """The URL of the archive of a cluster whose disks are lost."""
    shorten_retries(monkeypatch)
    async with Site(tmp_path).node() as node:
        await write(node, "order")
        await flush(node)
        return node.backup.url


def has_order(node):
    return 0 in node.processors and node.processors[0].storage.get(t.DOCUMENTS, b"", b"order")


@pytest.mark.slow
async def test_the_trouble_outlasts_an_outage_of_the_store_and_a_restart_until_it_is_accepted(tmp_path, archive):
    async with Cluster(tmp_path, 1, "report") as cluster:
        cluster.break_store()
        cluster.start()
        [node] = await cluster.ready()
        await until(lambda: node.backup.recorder.problem)
        cluster.repair_store()
        await cluster.reports(archive)
        await cluster.stop()
        cluster.start()
        await flush((await cluster.ready())[0])
        assert (await cluster.run("backup", "accept-fresh-start", "--dry-run")).exit_code == 0
        assert archive in await cluster.trouble()
        assert (await cluster.run("backup", "status")).exit_code == 1
        assert [await cluster.accept(), await cluster.accept()] == [True, False]
        await cluster.stop()
        cluster.start()
        assert await cluster.is_untroubled()


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
async def test_nodes_wait_across_a_restart_and_one_command_ends_only_this_wait(tmp_path, archive, count):
    async with Cluster(tmp_path, count, "wait") as cluster:
        for _ in range(2):
            await cluster.stop()
            cluster.start()
            await cluster.reports(f"founds no cluster because this cluster has a backup in {archive}")
        assert not any(start.done() for start in cluster.starts.values())
        assert await cluster.accept()
        assert await cluster.is_untroubled()
        await cluster.lose()
        cluster.start()
        await cluster.reports("founds no cluster")


@pytest.mark.slow
async def test_waiting_nodes_join_a_restored_node_and_a_replaced_disk_needs_no_store(tmp_path, archive):
    async with Cluster(tmp_path, 3, "wait") as cluster:
        cluster.start()
        await cluster.reports(archive)
        await cluster.lose("node-1")
        await cluster.restore(archive)
        cluster.start("node-1")
        nodes = await cluster.ready()
        await until(lambda: all(map(has_order, nodes)))
        await until(lambda: all(len(nodes[0].log.group(n).raft.configuration.voters.all()) == 3 for n in range(2)))
        assert await cluster.is_untroubled()

        await cluster.lose("node-3")
        cluster.settings["backup.url"] = f"file://{tmp_path}/node-1/identity.json"
        cluster.start("node-3")
        *_, replaced = await cluster.ready()
        await until(lambda: has_order(replaced))


@pytest.mark.slow
async def test_only_an_empty_node_waits_for_the_store_and_an_operator_can_end_that(tmp_path, archive):
    async with Cluster(tmp_path, 1, "wait") as cluster:
        cluster.break_store()
        cluster.start()
        await cluster.reports("until it can check backup.url")
        assert await cluster.accept()
        await cluster.stop()
        cluster.start()
        await cluster.ready()
        cluster.repair_store()
        assert await cluster.is_untroubled()


@pytest.mark.slow
async def test_verify_warns_of_the_earlier_archive(tmp_path, archive):
    async with Cluster(tmp_path, 1, "report") as cluster:
        cluster.start()
        await flush((await cluster.ready())[0])
        result = await cluster.run("backup", "verify")
        assert (result.exit_code, archive in str(json.loads(result.stdout)["warnings"])) == (0, True)


@pytest.mark.slow
async def test_the_archive_of_an_empty_start_is_marked_until_that_is_accepted(tmp_path, archive, monkeypatch):
    monkeypatch.setattr("holdfast_cluster.core.backup.archive_names.LISTED_MAX", 1)
    async with Cluster(tmp_path, 1, "report") as cluster:
        cluster.start()
        [first] = await cluster.ready()
        await flush(first)
        await cluster.lose()
        cluster.start()
        [second] = await cluster.ready()
        await flush(second)
        assert f"{archive} and {first.backup.url} (started empty" in await cluster.trouble()
        await cluster.accept()
        await flush(second)
    options = ("--dry-run", "--data-dir", f"{tmp_path}/restored", "--set", "log.segment_size=1MiB")
    choice = await cluster.site.run("restore", cluster.site.url, *options)
    assert choice.exit_code == 2
    assert re.findall(r"(\S+) \(started empty", choice.stderr) == [first.backup.url]
    for command in (("restore", *options), ("backup", "verify")):
        result = await cluster.site.run(*command, first.backup.url)
        assert (result.exit_code, "started empty" in result.stderr) == (0, True)


@pytest.mark.slow
async def test_a_waiting_node_blames_no_election_and_tells_callers_why_without_the_url(tmp_path, archive):
    async with Cluster(tmp_path, 1, "wait") as cluster, httpx.AsyncClient(trust_env=False) as client:
        cluster.start()
        await cluster.reports(archive)
        status = (await cluster.run("status")).stdout
        assert "being elected" not in status
        assert "nodes that are down" not in status
        port = cluster.ports["node-1"]
        call = await client.post(f"http://127.0.0.1:{port}/greeter/greet")
        for response in (call, await client.get(f"http://127.0.0.1:{port + 2}/ready")):
            assert (response.status_code, "backup" in response.text) == (503, True)
            assert str(tmp_path) not in response.text


async def test_another_cluster_at_the_same_url_starts_as_usual(tmp_path, archive):
    async with Cluster(tmp_path, 1, "wait") as cluster:
        cluster.settings["node.cluster"] = "hold"
        cluster.start()
        assert await cluster.is_untroubled()


def test_archives_that_begin_within_one_second_sort_by_their_time(monkeypatch):
    names = []
    for hundredths in range(150):
        monkeypatch.setattr("time.time", Mock(return_value=1_800_000_000 + hundredths / 100))
        names.append(new_archive_name("shop"))
    assert names == sorted(names)


def test_only_archives_with_data_and_with_exactly_this_name_count(tmp_path):
    own = [new_archive_name("a.b"), "a.b-20200101T000000Z-0123abcd"]
    for name in (*own, new_archive_name("a.b-test"), new_archive_name("axb"), "lost+found"):
        (tmp_path / name / "partition-0").mkdir(parents=True)
    (tmp_path / new_archive_name("a.b")).mkdir()
    assert newest_archives(f"file://{tmp_path}", "a.b") == [f"file://{tmp_path}/{name}" for name in own]


@pytest.mark.parametrize(
    ("founders", "answer", "members", "is_led", "waits"),
    [
        pytest.param("b", False, "abc", False, True, id="the other founder is empty"),
        pytest.param("b", True, "abc", False, False, id="it has data"),
        pytest.param("b", Unavailable(""), "abc", False, True, id="it is down"),
        pytest.param("b", Unavailable(""), "abc", True, False, id="it is down and others lead"),
        pytest.param("b", Unavailable(""), "ac", False, False, id="it was removed"),
        pytest.param("", None, "abc", True, True, id="a sole founder would found a second cluster"),
    ],
)
async def test_when_an_empty_node_takes_its_cluster_to_exist(monkeypatch, founders, answer, members, is_led, waits):
    monkeypatch.setattr(founding, "QUIET_SECONDS", 0)
    node = Mock(router=Mock(partitions=1, ready=is_led), log=Mock(has_lost_wal=False))
    node.log.wal.index.return_value = Mock(last=0, dropped=False)
    node.metadata.view.nodes = {name: NodeRow(name, Addresses("")) for name in members}
    node.others.call = AsyncMock(side_effect=answer if isinstance(answer, Exception) else None, return_value=answer)
    gate = founding.Founding(node)
    waiting = asyncio.create_task(gate.wait(founders, asyncio.Event().wait, ""))  # The store hangs.
    await until(lambda: waiting.done() or gate.reason)
    assert waiting.done() != waits
    await gate._allow_here(None)
    await waiting
