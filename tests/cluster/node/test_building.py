"""A node builds its components after it has opened its log."""

import pytest

from holdfast_cluster.core.backup import node_backup
from holdfast_cluster.core.backup.object_store import BackupError
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node


async def test_a_component_that_cannot_be_built_releases_the_data_directory(tmp_path, monkeypatch):
    def without_package(url):
        raise BackupError("the package is missing")

    monkeypatch.setattr(node_backup, "open_store", without_package)
    settings = {"node.data_dir": str(tmp_path / "data"), "node.partitions": 1, "listen.port_base": 0}
    with pytest.raises(BackupError):
        await Node.start(load(None, {}, settings | {"backup.url": (tmp_path / "backup").as_uri()}))
    node = await Node.start(load(None, {}, settings))
    try:
        assert node.router.ready
    finally:
        await node.stop()
