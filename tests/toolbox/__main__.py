"""Installs the tools of tests/toolbox/table.py that are missing. `make tools` runs this."""

from __future__ import annotations

import argparse
import sys

from tests.toolbox.installer import install
from tests.toolbox.inventory import Inventory
from tests.toolbox.rows import Debian
from tests.toolbox.table import TABLE


def main(inventory: Inventory, arguments: list[str]) -> int:
    rows = inventory.providers | {row.name: row for row in inventory.rows}
    parser = argparse.ArgumentParser(prog="python -m tests.toolbox", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    installing = commands.add_parser("install", help="install the tools that are missing")
    installing.add_argument("names", nargs="*", help="the default is every tool that CI needs")
    installing.add_argument("--long", action="store_true", help="add the long tier's tools to the default")
    installing.add_argument("--debian", action="store_true", help="install only Debian's packages, which need root")
    commands.add_parser("path", help="print the path of a tool").add_argument("name", choices=inventory.providers)
    options = parser.parse_args(arguments)

    if options.command == "path":
        if path := inventory.find(options.name):
            print(path)
            return 0
        print(f"{options.name} is missing; `make tools TOOLS={options.name}` installs it", file=sys.stderr)
        return 1

    if unknown := [name for name in options.names if name not in rows]:
        parser.error(f"the table has no {', '.join(unknown)}; it has {', '.join(sorted(rows))}")
    wanted = [rows[name] for name in options.names] or [row for row in inventory.rows if options.long or not row.long]
    failures = install(inventory, [row for row in wanted if isinstance(row, Debian) or not options.debian])
    for cause in dict.fromkeys(failures.values()):
        names = ", ".join(name for name in failures if failures[name] == cause)
        print(f"Could not install {names}: {cause}", file=sys.stderr)
    if failures:
        print("The tests that need these tools will be skipped, or fail with CI=true.", file=sys.stderr)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(Inventory(TABLE), sys.argv[1:]))
