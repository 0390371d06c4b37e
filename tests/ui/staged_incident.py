"""Stages an incident with 20 troubles in two namespaces, for the tests of Home and for its picture in the manual."""

from __future__ import annotations

import json
import sys
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from typing import Any
from urllib.request import Request, urlopen

from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode
from tests.ui.conftest import wait_for_status
from tests.waiting import SECONDS_MAX, eventually

KINDS = Counter(failing=2, mostly_failing=2, paused=14, service_paused=2)


def in_namespace(node: RealNode, namespace: str) -> RealNode:
    return replace(node, environment={"HOLDFAST_NAMESPACE": namespace})


def troubles_of(node: RealNode) -> Any:
    with urlopen(f"http://127.0.0.1:{node.admin}/troubles", timeout=SECONDS_MAX) as response:
        return json.load(response)["troubles"]


def stage_incident(node: RealNode, cleanup: ExitStack, odd_error: str = "name or service not known") -> None:
    """Cause two errors, five warnings and three holds in each of the namespaces default and europe."""
    for namespace, scale in (("default", 2), ("europe", 1)):
        environment = {"HOLDFAST_CONNECT": node.address, "HOLDFAST_VERSION": "v42", "HOLDFAST_NAMESPACE": namespace}
        command = [sys.executable, "-m", "tests.ui.bad_night"]
        worker = Process(namespace, command, node.directory / f"{namespace}.log", environment)
        worker.start()
        cleanup.callback(worker.kill)
        _cause_troubles(in_namespace(node, namespace), worker, scale, odd_error)
    eventually(lambda: Counter(each["kind"] for each in troubles_of(node)) == KINDS, "all troubles are reported")


def _cause_troubles(node: RealNode, worker: Process, scale: int, odd_error: str) -> None:
    def send(target: str, text: str) -> str:
        headers = {"content-type": "application/json", "holdfast-namespace": node.environment["HOLDFAST_NAMESPACE"]}
        request = Request(f"http://127.0.0.1:{node.http}/{target}/send", json.dumps(text).encode(), headers)
        with urlopen(request, timeout=SECONDS_MAX) as response:
            return str(json.load(response)["invocationId"])

    eventually(lambda: "payments" in node.cli("services", "list").out, "the worker has connected", process=worker)
    waiting = [send("payments/refund", ""), send("newsletter/deliver", "May"), send("newsletter/deliver", "June")]
    for each in waiting:
        wait_for_status(node, each, "suspended")
    for target, text, times in (
        ("payments/charge", "the bank does not answer", 3 * scale),
        ("orders/place", "no tax rate for NL", 12 * scale),
        ("payments/refund", "the bank does not answer", 1 + scale),
        ("shipping/book", "parcel", scale),
        ("shipping/book", "freight", 1),
        ("shipping/book", "courier", 1),
        ("shipping/track", odd_error, 1),
    ):
        for _ in range(times):
            send(target, text)
    node.done("invocations", "kill", waiting[2])
    node.done("invocations", "pause", waiting[0])
    node.done("invocations", "pause", "--service", "newsletter", "--yes", "--detach")
    node.done("services", "pause", "newsletter")
