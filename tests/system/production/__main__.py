"""Runs the production shape by hand: ``python -m tests.system.production DIRECTORY``, after `make tools`.

It prints how to reach the cluster, and then carries out the commands on its input. The end of the input kills all pods.
"""

from __future__ import annotations

import argparse
import shlex
import sys
from pathlib import Path

import pytest

from tests.system.harness.releases import PREVIOUS
from tests.system.production.shape import EXAMPLE_APP, ProductionShape

COMMANDS = """\
start VERSION [COUNT] [FILE] [NAME=VALUE ...]   add workers that run FILE
roll VERSION [FILE] [NAME=VALUE ...]            replace all other workers, one by one
stop VERSION                                    stop a version's workers gracefully
restart [COMMIT]                                replace the nodes one by one; by default with the working tree's code
kill POD                                        end a pod at once; `restart` brings a node back
pods                                            list the pods"""


def carry_out(shape: ProductionShape, words: list[str]) -> None:
    environment = dict(word.split("=", 1) for word in words if "=" in word)
    program = Path(next((word for word in words if word.endswith(".py")), EXAMPLE_APP))
    match [word for word in words if "=" not in word and not word.endswith(".py")]:
        case ["start", version]:
            shape.start_workers(version, program=program, environment=environment)
        case ["start", version, count] if count.isdigit():
            shape.start_workers(version, count=int(count), program=program, environment=environment)
        case ["roll", version]:
            shape.roll_workers(version, program=program, environment=environment)
        case ["stop", version] if version in shape.workers:
            shape.stop_workers(version)
        case ["restart", *commit] if len(commit) <= 1:
            shape.restart_nodes(*commit)
        case ["kill", name] if named := [pod for pod in shape.pods if pod.name == name]:
            named[-1].kill()
        case ["pods"]:
            for pod in shape.pods:
                print(pod.name, pod.address, pod.phase.name, "ready" if pod.is_ready else "-", "exits:", pod.exit_codes)
        case _:
            print(COMMANDS)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, epilog=COMMANDS, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("directory", type=Path, help="a new folder for the secrets, the volumes and the logs")
    parser.add_argument("--release", metavar="COMMIT", help=f"the nodes' first release, such as {PREVIOUS}")
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help="a variable for the nodes")
    options = parser.parse_args()
    with ProductionShape(options.directory, node_environment=dict(each.split("=", 1) for each in options.set)) as shape:
        shape.start(options.release)
        variables = "".join(
            f"export {name}={shlex.quote(value)}\n" for name, value in shape.client_environment().items()
        )
        (shape.directory / "env").write_text(variables)
        print(f"ingress {shape.url()}, web UI {shape.url('admin')}/ui/, logs in {shape.directory}/logs")
        print(f"for commands and clients: . {shape.directory}/env\n{COMMANDS}\nready", flush=True)
        for line in sys.stdin:
            try:
                carry_out(shape, shlex.split(line))
            except (AssertionError, ValueError) as error:  # The cluster stays, so that the failure can be examined.
                print(f"failed: {error}", flush=True)
            else:
                print("done", flush=True)


try:
    main()
except pytest.skip.Exception as missing:
    sys.exit(f"the production shape {missing}")
