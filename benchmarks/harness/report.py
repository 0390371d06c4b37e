"""Prints the figures of a benchmark with one app, as lines of text or as JSON objects."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass

from benchmarks.harness.cluster import Cluster, Machine, serving
from benchmarks.harness.processes import Process
from benchmarks.harness.work_directory import work_directory


@dataclass(frozen=True)
class Row:
    """One figure. The CPU times are in microseconds for each of the ``count`` items; 0 means not measured."""

    what: str
    count: int
    value: float
    unit: str
    target: str = ""
    node_cpu_us: float = 0
    app_cpu_us: float = 0

    def show(self, as_json: bool) -> None:
        if as_json:
            print(json.dumps(asdict(self)), flush=True)
            return
        used = {"node": self.node_cpu_us, "app": self.app_cpu_us}
        cpu = ", ".join(f"{name} {us:,.0f} us" for name, us in used.items() if us)
        line = f"{self.what:<30}{self.count:>9,}  {self.value:>12,.2f} {self.unit:<17} {self.target:<28} {cpu}"
        print(line.rstrip(), flush=True)


def show_rows(
    name: str,
    app: str,
    rows: Callable[[Cluster, Process], Iterator[Row]],
    *,
    as_json: bool,
    nodes: int = 1,
    **environment: str,
) -> None:
    """Start nodes and ``app``, and print the rows."""
    with (
        work_directory(name) as directory,
        serving(app, directory, [Machine()] * nodes, **environment) as (cluster, process),
    ):
        for row in rows(cluster, process):
            row.show(as_json)
