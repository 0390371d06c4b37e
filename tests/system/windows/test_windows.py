"""Windows' own Python under Wine, beside a node on Linux. The tests themselves are in scenarios.py.

They run in a sandbox whose network has only loopback, and whose end takes Wine's background processes with it.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.processes import ROOT
from tests.skips import needs_privileges
from tests.tools import tool

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow(600),
    pytest.mark.timeout(1_800),
    pytest.mark.needs("bwrap", "wine", "windows-python"),
]


def test_all_but_a_node_works_on_windows(tmp_path: Path) -> None:
    """The failures are in the captured output. To run only some scenarios, add ``-k`` to the command."""
    sandbox = [tool("bwrap"), "--unshare-net", "--unshare-pid", "--die-with-parent"]
    sandbox += ["--dev-bind", "/", "/", "--proc", "/proc"]
    if subprocess.call([*sandbox, "true"]) != 0:
        needs_privileges("creating a network namespace is not allowed")
    scenarios = Path(__file__).with_name("scenarios.py")
    command = [sys.executable, "-m", "pytest", scenarios, "--basetemp", tmp_path / "run", "-p", "no:cacheprovider"]
    assert subprocess.call([*sandbox, *command], cwd=ROOT) == 0
