"""Runs a cluster under the faults of real networks, in a sandbox, and judges its ledger. It needs root."""

from __future__ import annotations

import argparse
import os
import sys
import traceback
from pathlib import Path

from tests.system.effects import ledger
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.system.network import judge, lab
from tests.system.network.scenarios import SCENARIOS
from tests.system.network.testbed import Testbed, say


def run(directory: Path, names: list[str], is_mixed: bool) -> None:
    bed = Testbed(directory, {"node-2": environment_of(PREVIOUS, directory)} if is_mixed else {})
    try:
        for name in filter(names.__contains__, SCENARIOS):
            with bed.scenario(name):
                SCENARIOS[name](bed)
        bed.finish()
    finally:
        events = ledger.read(bed.ledger)
        findings = bed.stalls + bed.load.refusals + judge.violations(events)
        say("\n".join([f"{len(judge.reruns(events))} reruns, {len(findings)} findings", *findings]))
    assert not findings


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="a new folder for the logs, the data and the ledger")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="the scenarios to play")
    parser.add_argument("--mixed", action="store_true", help="run node-2 on the previous release")
    options = parser.parse_args()
    directory = options.directory.resolve()
    if not lab.is_in_sandbox():
        directory.mkdir(parents=True)
        command = [*lab.sandbox(directory), sys.executable, *sys.orig_argv[1:]]
        os.execv(command[0], command)
    try:
        run(directory, options.only, options.mixed)
    except Exception:  # noqa: BLE001 - it is printed
        traceback.print_exc()
        os._exit(1)  # An ordinary exit would wait for the clients' threads.


if __name__ == "__main__":
    main()
