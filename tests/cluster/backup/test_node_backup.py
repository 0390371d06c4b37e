"""What a node's backup retains, stops and answers, with scripted replicas and archivers."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

from holdfast_cluster.core.backup import node_backup
from holdfast_cluster.core.backup.archiver import Archiver
from holdfast_cluster.core.backup.recorder import Inquiry
from holdfast_cluster.core.config.loading import load
from holdfast_log.types import LogError


def new_archiver(replica, source, shared):
    archiver = create_autospec(Archiver, instance=True)
    archiver.configure_mock(term=replica.term, archived_index=3, snapshots=[], problem="")
    archiver.cancel.return_value = []
    return archiver


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """A node that leads partition 0. ``poll`` does what its timer would."""
    monkeypatch.setattr(node_backup, "Archiver", new_archiver)
    monkeypatch.setattr(node_backup, "POLL_SECONDS", 3_600)
    replica, processor = Mock(partition=0, term=1, alone=False, leader="node-2"), Mock(is_leading=True)
    log = SimpleNamespace(hosted=[0], group=lambda number: replica)
    config = load(env={}, overrides={"backup.url": f"file://{tmp_path}", "node.data_dir": str(tmp_path / "data")})
    backup = node_backup.NodeBackup(
        config, {0: processor}, clock_ms=int, archive_name=AsyncMock(), deployments=list, ask_others=AsyncMock()
    )
    backup.start(log)
    yield SimpleNamespace(backup=backup, log=log, replica=replica, processor=processor, poll=lambda: backup._poll(log))
    await backup.close()


async def test_entries_are_retained_from_the_start_unless_another_node_is_known_to_upload_them(node):
    assert node.replica.retain_after.call_args.args[0] == 3
    node.processor.is_leading = False
    for alone, leader, retained_after in ((False, "node-2", None), (False, None, 0), (True, "node-1", 0)):
        node.replica.configure_mock(alone=alone, leader=leader)
        node.poll()
        assert (node.backup.archivers, node.replica.retain_after.call_args.args[0]) == ({}, retained_after)


async def test_an_archiver_ends_with_its_term_or_its_replica(node):
    first = node.backup.archivers[0]
    node.replica.term = 2
    node.poll()
    assert (first.cancel.called, first.note_commits.called, node.backup.archivers[0].term) == (True, True, 2)
    node.log.hosted = []
    node.poll()
    assert not node.backup.archivers


async def test_a_leader_gives_its_position_only_if_a_quorum_confirms_it(node):
    archiver = node.backup.archivers[0]
    archiver.confirmed_index.return_value = 7
    inquiry = Inquiry("node-2", "", True, None, 0, wanted={0: 5, 1: 5}, doubted={0: 100}, bad_chunks={0: 2})
    [mark] = (await node.backup.answer(inquiry)).marks
    assert (mark.index, mark.archived_index) == (7, 3)
    archiver.upload_up_to.assert_awaited_once_with(5)
    archiver.repair.assert_called_once_with(100, 2)
    archiver.confirmed_index.side_effect = LogError("deposed")
    assert not (await node.backup.answer(inquiry)).marks


async def test_a_flush_lists_only_finished_groups_and_a_stop_flushes(node):
    archiver = node.backup.archivers[0]
    assert await node.backup.flush(60, b"id") == [0]
    archiver.flush.side_effect = LogError("deposed")
    assert await node.backup.flush(60, b"id") == []
    await node.backup.close()
    assert (archiver.flush.await_count, archiver.cancel.called) == (3, True)
