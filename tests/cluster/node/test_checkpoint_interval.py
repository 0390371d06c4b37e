"""Small write-backs wait longer only while the operator has set no interval."""

import pytest

from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node


@pytest.mark.parametrize(("interval", "seconds"), [(None, (2, 20)), ("2s", (2, 0)), ("100ms", (0.1, 0))])
async def test_an_explicit_interval_holds_for_small_write_backs_too(tmp_path, interval, seconds):
    settings = {"node.data_dir": str(tmp_path), "listen.port_base": 0, "tables.checkpoint_interval": interval}
    node = await Node.start(load(None, {}, settings))
    try:
        options = node.processors[0].options.write_back
        assert (options.seconds, options.small_seconds) == seconds
    finally:
        await node.stop()
