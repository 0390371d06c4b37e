"""The entry point of the ``holdfast`` script. It imports nothing of Holdfast until it has checked the installation."""

from __future__ import annotations

import sys
from importlib.util import find_spec

EXIT_FAILED = 1


def main() -> None:
    spec = find_spec("holdfast_proto")
    if spec is None or spec.origin is None:  # A directory that only holds cached bytecode has no origin.
        print(
            "holdfast: files of holdfast-server are missing; uninstalling holdfast-sdk or holdfast removes the files "
            "that they share with it. Run pip install --force-reinstall --no-deps . in a clone of Holdfast",
            file=sys.stderr,
        )
        sys.exit(EXIT_FAILED)
    from holdfast_cluster.cli.main import main as run

    run()
