"""Settings that all tests share, and the order in which they run."""

from __future__ import annotations

import gc
import os
import resource
from collections.abc import Generator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.agents.offline import OFFLINE
from tests.durations import longest_first

pytest_plugins = [
    "tests.cpu_usage",
    "tests.disk_space",
    "tests.seeds",
    "tests.shared_nodes",
    "tests.skips",
    "tests.tiers",
    "tests.tools",
    "tests.worker_deaths",
]
pytest.register_assert_rewrite("tests.agents.differential.differences")

SLOW_TIMEOUT_SECONDS = 600
"""Timeout of a slow test that sets none itself. On a busy machine, starting three nodes can take a minute."""
OPEN_FILES = 10_240
"""A user's shell allows 1,024 or fewer, which is too few for a worker that runs nodes and many clients."""
GC_THRESHOLD = 50_000
"""With Python's default, the garbage collector takes up to a tenth of the CPU time of a worker's tests."""

_soft, _hard = resource.getrlimit(resource.RLIMIT_NOFILE)
if 0 <= _soft < OPEN_FILES:  # On Linux, -1 means unlimited.
    resource.setrlimit(resource.RLIMIT_NOFILE, (_hard if 0 <= _hard < OPEN_FILES else OPEN_FILES, _hard))

os.environ.update(OFFLINE)  # The examples, the manual and the child processes of tests run agents too.
os.environ.pop("AGENT_MODEL", None)  # It would make the agent example call a real provider.


def pytest_configure(config: pytest.Config) -> None:
    """Make Hypothesis draw the same examples in each run. With ``--hypothesis-seed`` it searches for new ones."""
    is_fixed = config.getoption("hypothesis_seed", None) is None
    # With a deadline or that health check, a test would fail when the machine stalls.
    settings.register_profile(
        "holdfast", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=is_fixed
    )
    settings.load_profile("holdfast")
    if is_fixed:  # It also draws from the constants of the imported modules, which depend on the earlier tests.
        providers.is_local_module_file = lambda path: False


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector away from the collected tests and their imports. It would take a third of the time
    that importing them takes, and each later full collection would stall the test that happens to run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD)
        gc.enable()


def pytest_runtest_logfinish() -> None:
    """Collect a test's recent garbage, so that its finalizers don't log errors or close files during a later test."""
    gc.collect(1)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None]:
    yield
    for item in items:
        if item.get_closest_marker("slow") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SLOW_TIMEOUT_SECONDS))
    items[:] = longest_first(items, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
