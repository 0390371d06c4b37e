"""Earlier nodes that were killed with open runs of agents: ``python -m tests.stored_data.agents VERSION...``.

The script runs by hand, and needs the git history. The tests need only its archives.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.processes import register
from tests.agents.stored.work import AgentHost, Desk, Graphs, History, Research, Shop, Travel, serving
from tests.stored_data.archives import pack
from tests.stored_data.contents import IDS
from tests.stored_data.host import APP_ADDRESS, RECORDED_AT
from tests.stored_data.sdk_releases import COMMITS, RULES, archive_of, make_anonymous
from tests.system.harness.releases import code_of

PARTS = {
    "0.4.0": [Graphs()],
    "0.5.0": [Travel(), Research()],
    "0.6.0": [Travel(), History(), Shop()],
    "0.7.0": [Desk(is_saved=False)],
    "0.10.0": [Travel(), Research(), History(), Desk(is_saved=True), Shop()],
}
FILES = ("data", IDS, "ledger", "graphs", "research", "shop/ledger", "threads.db", "threads.db-wal")
SETTLE_SECONDS = 2
"""The time that an app gets for the steps that follow a request for approval. The tests fail if it was too short."""


def begin(host: AgentHost, parts: list, rules: int) -> dict[str, str]:
    """Run the first life up to the kill, and return the ids of its invocations."""
    host.life = "first"
    with serving(host, parts, rules, {}) as work:
        register(host.address, APP_ADDRESS)
        for part in parts:
            part.begin(work)
        time.sleep(SETTLE_SECONDS)
    host.life = "second"
    return work.ids


def record(version: str, directory: Path) -> None:
    with AgentHost(directory, RECORDED_AT) as host:
        host.node_code = host.sdk_code = code_of(COMMITS[version], directory)
        make_anonymous(directory / "code")
        (directory / IDS).write_text(json.dumps(begin(host, PARTS[version], RULES[version])))
    pack(directory, [name for name in FILES if (directory / name).exists()], archive_of(f"agents-{version}"))


if __name__ == "__main__":
    os.environ["LOGNAME"] = "operator"
    for argument in sys.argv[1:]:
        with TemporaryDirectory(prefix="recording-") as folder:
            record(argument, Path(folder))
