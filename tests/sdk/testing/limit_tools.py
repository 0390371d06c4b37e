"""Sets the rule of a limit on an engine, and reads the limit's usage."""

from __future__ import annotations

from holdfast.testing import Engine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.limits import flow


def set_rule(engine: Engine, pattern: str, limit: flow.Limit | None) -> None:
    """Do what ``holdfast limits set`` does, or ``reset`` if ``limit`` is None."""
    driver = engine._driver
    command = c.SetLimitRule(pattern, None if limit is None else flow.LimitRule(limit))
    driver.node.process.run(lambda: driver.node._processor.submit(command))
    driver.clock.scheduler.run(0.0)
    driver.wake()


def usage(engine: Engine, name: str) -> tuple[int, int]:
    """Return how many permits are held, and how many are waited for."""
    state = engine._driver.node.storage.get(t.LIMITS, b"", limit_id(name))
    return (0, 0) if state is None else (state.used, state.waiting)
