"""A node at rest stops writing, and the simulator notices one that does not."""

from __future__ import annotations

import pytest

from holdfast_log.node.log_node import LogNode
from holdfast_partition_processor.simulation import world
from tests.simulation.scripts import SCRIPTS


def test_a_node_that_keeps_writing_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = SCRIPTS["one call"]
    assert world.run(plan).ok
    after_flush = LogNode._after_flush

    def flush_again(node: LogNode, batch) -> None:
        after_flush(node, batch)
        node._scheduler.call_later(0.02, node.probe_disk)

    monkeypatch.setattr(LogNode, "_after_flush", flush_again)
    assert world.run(plan).rule == "rest"
