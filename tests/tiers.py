"""A pytest plugin that puts each test into exactly one tier, and into one part of that tier.

* ``quick`` is `make test`: it needs no program but Python and make, and only the extra ``quick-tests``.
* ``lint`` is in `make lint`: the checks of style and types that take long, or need another program.
* ``slow`` is `make test-slow`: the folders and files below, and the tests that are marked ``slow`` or ``needs``.
* ``long`` is `make test-long`: the tests that are marked ``long``, and the cases that ``sampled`` leaves out.

``--tier NAME`` runs one tier, and ``--part NAME`` one of its parts, which takes 5 to 15 minutes on two cores.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

TIERS = ("quick", "lint", "slow", "long")
LINT_FOLDER = "tests/lint"
SLOW_FOLDERS = (
    "tests/agents",
    "tests/cluster/admin",
    "tests/cluster/backup",
    "tests/cluster/cli",
    "tests/cluster/node",
    "tests/cluster/recovery",
    "tests/cluster/security",
    "tests/cluster/selection",
    "tests/cluster/sources",
    "tests/cluster/sql",
    "tests/cluster/workers",
    "tests/examples",
    "tests/installation",
    "tests/repository/guides",
    "tests/sdk/client",
    "tests/sdk/transactions",
    "tests/stored_data",
    "tests/system",
    "tests/ui",
)
"""Their tests start processes or whole nodes, or import large frameworks."""
SLOW_FILES = (
    "tests/cluster/bench/test_search.py",
    "tests/cluster/coordination/test_coordination.py",
    "tests/cluster/ingress/test_bad_input.py",
    "tests/cluster/ingress/test_real_grpc.py",
    "tests/cluster/ingress/test_real_http.py",
    "tests/cluster/ingress/test_sent_bodies.py",
    "tests/cluster/metrics/test_metrics.py",
    "tests/cluster/rest/test_admin_openapi.py",
    "tests/log/node/test_narrow_links.py",
    "tests/repository/test_deploy.py",
    "tests/repository/test_documents.py",
    "tests/sdk/handler/test_mutable_data.py",
    "tests/sdk/testing/basics/test_application_tools.py",
    "tests/sdk/testing/errors/test_job_errors.py",
    "tests/sdk/testing/steps/test_wait_table.py",
    "tests/sdk/values/test_arrays.py",
    "tests/sdk/values/test_every_place.py",
    "tests/sdk/values/test_library_models.py",
    "tests/sdk/values/test_nested_bytes.py",
    "tests/sdk/values/test_placeholders.py",
    "tests/sdk/values/test_result_parts.py",
    "tests/sdk/values/test_results_with_classes.py",
    "tests/sdk/values/test_stripe_objects.py",
    "tests/simulation/test_command.py",
    "tests/simulation/test_upgrade.py",
)
"""These take several seconds, or import large libraries. A mark would not spare `make test` their imports."""
_SLOW_PREFIXES = tuple(f"{path}/" for path in (*SLOW_FOLDERS, *SLOW_FILES))

PARTS: dict[str, dict[str, tuple[str, ...]]] = {
    "slow": {
        "core": ("tests",),
        "node": ("tests/cluster", "tests/ui"),
        "system": ("tests/system",),
        "faults": tuple(f"tests/system/{name}" for name in ("backup", "cluster", "effects", "log", "production")),
    },
    "long": {
        "core": ("tests",),
        "histories": ("tests/log",),
        "sdk": ("tests/sdk", "tests/agents"),
        "programs": ("tests/programs",),
        "once": ("tests/programs/pairs/once",),
        "crashes": ("tests/programs/crashes",),
        "sagas": ("tests/programs/test_sagas.py",),
        "simulation": ("tests/simulation",),
        "starts": ("tests/simulation/starts",),
        "system": ("tests/system",),
        "faults": ("tests/system/cluster", "tests/system/log"),
        "upgrades": tuple(
            f"tests/system/cluster/test_{name}.py"
            for name in ("takeover_of_jobs", "takeover_of_waits", "rolling_upgrade")
        ),
        "rollbacks": ("tests/system/cluster/test_roll_during_steps.py",),
        "signatures": ("tests/system/upgrades/test_changed_tasks.py",),
        "effects": ("tests/system/backup", "tests/system/effects"),
        "network": ("tests/system/network",),
        "shop": ("tests/system/shop", "tests/system/workers"),
        "blobs": ("tests/system/blobs",),
        "benchmarks": ("tests/system/benchmarks", "tests/cluster/cli/test_bench.py"),
        "languages": ("tests/system/restate/languages", "tests/system/manual/test_go_stubs.py"),
        "kafka": ("tests/system/sources",),
        "queue": ("tests/system/features/test_long_queue.py",),
        "keycloak": ("tests/system/keycloak",),
        "drill": ("tests/system/production",),
        "kubernetes": ("tests/system/production/test_kubernetes.py",),
        "runbook": ("tests/system/runbook",),
        "troubles": ("tests/system/production/test_troubles.py",),
        "image": ("tests/system/image",),
        "windows": ("tests/system/windows",),
    },
}
"""The folders and files of each part. A test belongs to the part that names the longest prefix of its path."""


def tier_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    if "long" in marks:
        return "long"
    if item.path.is_relative_to(item.config.rootpath / LINT_FOLDER):
        return "lint"
    return "slow" if marks & {"slow", "needs"} or _is_slow_path(item.path, item.config) else "quick"


def part_of(file: Path, tier: str) -> str:
    """Return the part of the tier that runs a file, whose path is relative to the repository."""
    parts = {Path(path): name for name, paths in PARTS[tier].items() for path in paths}
    return next(parts[path] for path in (file, *file.parents) if path in parts)


def _is_slow_path(path: Path, config: pytest.Config) -> bool:
    return f"{path}/".removeprefix(f"{config.rootpath}/").startswith(_SLOW_PREFIXES)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier (see tests/tiers.py)")
    parser.addoption("--part", help="run only this part of the slow or the long tier")
    parser.addoption("--sampled", type=int, default=1, metavar="N", help="treat unmarked tests as marked sampled(N)")


def pytest_configure(config: pytest.Config) -> None:
    part = config.getoption("part")
    if part and part not in PARTS.get(config.getoption("tier"), ()):
        known = "; ".join(f"--tier {tier} has {', '.join(parts)}" for tier, parts in PARTS.items())
        raise pytest.UsageError(f"the selected tier has no part {part!r}: {known}")


def _is_in_other_part(file: Path, config: pytest.Config) -> bool:
    part = config.getoption("part")
    return bool(part) and part_of(file.relative_to(config.rootpath), config.getoption("tier")) != part


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the imports of files that have no selected test, which take each worker up to 20 s."""
    if config.getoption("tier") == "quick":
        return _is_slow_path(collection_path, config) or None
    return (collection_path.match("test_*.py") and _is_in_other_part(collection_path, config)) or None


def _mark_unsampled_as_long(items: list[pytest.Item], default_stride: int) -> None:
    """Count from the last case, because lists of releases end with the previous one."""
    seen = Counter[str]()
    for item in reversed(items):
        if tier_of(item) != "long":
            mark, function = item.get_closest_marker("sampled"), item.nodeid.partition("[")[0]
            if seen[function] % (default_stride if mark is None else mark.args[0]):
                item.add_marker(pytest.mark.long)
            seen[function] += 1


@pytest.hookimpl(tryfirst=True)  # Before -m and -k select.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _mark_unsampled_as_long(items, config.getoption("sampled"))
    if tier := config.getoption("tier"):
        selected = {item for item in items if tier_of(item) == tier and not _is_in_other_part(item.path, config)}
        config.hook.pytest_deselected(items=[item for item in items if item not in selected])
        items[:] = [item for item in items if item in selected]
