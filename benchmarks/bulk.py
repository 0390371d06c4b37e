"""Measures bulk operations: many sends, a wide fan-out, a long journal, and the removal of many invocations.

Starts a node and an app as separate processes, with fdatasync on:

sends     one-way calls from handlers to the keys of a virtual object, until the last one is handled
fan-out   one handler calls others and gathers their results
replay    a handler with a long journal is woken, replays it, and ends
expiry    from the end of the calls' retention until all of them are removed
purge     an operator purges calls; also the p99 latency of other calls meanwhile
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.bulk import RETENTION_SECONDS, call, expiring
from benchmarks.harness.client import Client
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.probes import p99, probe
from benchmarks.harness.process_usage import cpu_seconds
from benchmarks.harness.processes import Process
from benchmarks.harness.report import Row, show_rows
from holdfast_proto import admin_pb2, admin_pb2_grpc

CASES = ("sends", "fan-out", "replay", "expiry", "purge")
SECONDS_MAX = 300.0
KEYS = 1_000
SENDS_PER_HANDLER = 2_000
CONNECTIONS = 16
WRITE_BACK_SECONDS = 2.0
"""The time within which applied changes are written back to the tables' file."""


class Bench:
    """Runs the cases against a single node."""

    def __init__(self, cluster: Cluster, app: Process) -> None:
        self._client = Client([f"127.0.0.1:{cluster.ports[0]}"], time.monotonic() + SECONDS_MAX, SECONDS_MAX)
        self._admin = admin_pb2_grpc.AdminStub(grpc.insecure_channel(cluster.grpc[0]))
        self._node = cluster.nodes[0]
        self._app = app
        self._address = cluster.grpc[0]
        self._port = cluster.ports[0]
        self._handled = 0
        self._meanwhile: list[tuple[float, float]] = []

    def rows(self, options: argparse.Namespace) -> Iterator[Row]:
        call(self._client, "echo", 1)  # Establishes the session.
        cases = {
            "sends": (options.sends, ">= 5,000/s", self._send),
            "fan-out": (options.calls, "1,000 in <= 0.5 s", self._fan_out),
            "replay": (options.entries, "10,000 entries in < 300 ms", self._replay),
            "expiry": (options.forgotten, "", self._expiry),
            "purge": (options.forgotten, "", self._purge),
        }
        for what in options.only:
            if what == "expiry":
                call(self._client, "send_short_lived", options.forgotten)
                call(self._client, "wait_short_lived", options.forgotten)
                time.sleep(WRITE_BACK_SECONDS)
            elif what == "purge":
                self._send(options.forgotten)
                cases[what] = self._handled, "", self._purge
            yield self.measured(what, *cases[what])
            if what == "purge":
                yield Row("calls meanwhile", len(self._meanwhile), p99(self._meanwhile), "ms")

    def measured(self, what: str, count: int, target: str, work: Callable[[int], tuple[float, str]]) -> Row:
        node, app = cpu_seconds(self._node.pid), cpu_seconds(self._app.pid)
        value, unit = work(count)
        node, app = cpu_seconds(self._node.pid) - node, cpu_seconds(self._app.pid) - app
        per_item = 1e6 / count
        return Row(
            what,
            count,
            round(value, 3),
            unit,
            target=target,
            node_cpu_us=round(node * per_item, 1),
            app_cpu_us=round(app * per_item, 1),
        )

    def sends(self, count: int, handled: int) -> tuple[float, str]:
        """Send ``count`` calls, and wait until the app has handled ``handled`` in total."""
        started = time.perf_counter()
        with ThreadPoolExecutor(CONNECTIONS) as pool:
            bodies = [
                {"first": first, "count": min(SENDS_PER_HANDLER, count - first), "keys": KEYS}
                for first in range(0, count, SENDS_PER_HANDLER)
            ]
            list(pool.map(lambda body: call(self._client, "spread", body), bodies))  # Propagates exceptions.
        call(self._client, "drained", handled)
        return count / (time.perf_counter() - started), "sends/s"

    def _send(self, count: int) -> tuple[float, str]:
        self._handled += count
        return self.sends(count, self._handled)

    def _fan_out(self, count: int) -> tuple[float, str]:
        started = time.perf_counter()
        call(self._client, "fan_out", count)
        return time.perf_counter() - started, "s"

    def _replay(self, count: int) -> tuple[float, str]:
        sent = call(self._client, "remember/send", count // 2)
        assert isinstance(sent, dict)
        invocation = str(sent["invocationId"])
        awakeable = self._awakeable(invocation)
        started = time.perf_counter()
        self._client.request("POST", f"/restate/awakeables/{awakeable}/resolve", "done")
        self._client.request("GET", f"/restate/invocation/{invocation}/attach")
        return (time.perf_counter() - started) * 1e3, "ms"

    def _expiry(self, count: int) -> tuple[float, str]:
        started = time.perf_counter()
        left = f"SELECT count(*) FROM sys_invocation WHERE target_service_name = '{expiring.name}'"
        time.sleep(RETENTION_SECONDS - WRITE_BACK_SECONDS)
        while json.loads(self._admin.Query(admin_pb2.QueryRequest(statement=left)).rows)[0][0]:
            time.sleep(0.25)
        return time.perf_counter() - started + WRITE_BACK_SECONDS - RETENTION_SECONDS, "s"

    def _purge(self, count: int) -> tuple[float, str]:
        started = time.perf_counter()
        program, what = str(Path(sys.executable).with_name("holdfast")), ["invocations", "purge", "--service", "sink"]
        with subprocess.Popen(
            [program, *what, "--yes", "--address", self._address], stdout=subprocess.DEVNULL
        ) as purge:
            self._meanwhile = probe(self._port, lambda: purge.poll() is not None)
        if purge.returncode:
            raise subprocess.CalledProcessError(purge.returncode, purge.args)
        return time.perf_counter() - started, "s"

    def _awakeable(self, invocation: str) -> str:
        """Wait until the invocation is suspended on an awakeable, and return the awakeable's id."""
        while True:
            found = self._admin.GetInvocation(admin_pb2.GetInvocationRequest(id=invocation, page_size=1)).invocation
            if found.status == admin_pb2.SUSPENDED and found.waiting_for[0].startswith("awakeable"):
                return found.waiting_for[0].split()[1]
            time.sleep(0.05)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--sends", type=int, default=20_000, metavar="N")
    parser.add_argument("--calls", type=int, default=1_000, metavar="N")
    parser.add_argument("--entries", type=int, default=10_000, metavar="N")
    parser.add_argument("--forgotten", type=int, default=20_000, metavar="N")
    parser.add_argument("--only", nargs="+", choices=list(CASES), default=list(CASES))
    return parser.parse_args()


def main() -> None:
    options = arguments()
    show_rows(
        "bulk", "benchmarks.apps.bulk", lambda cluster, app: Bench(cluster, app).rows(options), as_json=options.json
    )


if __name__ == "__main__":
    main()
