"""Starts a node and apps of Restate's SDKs, registers the apps, and calls them."""

from __future__ import annotations

import itertools
import json
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc

from benchmarks.harness.processes import Process, free_ports, node_process, wait_until_healthy
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.system.restate.sdks import endpoint

SECONDS_MAX = 60
TYPESCRIPT_ONLY = "TypeScript"
QUESTIONS: list[tuple[str, Any, Any, str]] = [
    ("Calls/echo", {"a": [1, None, "ü"]}, {"a": [1, None, "ü"]}, ""),
    ("Calls/fail", {"code": 418, "message": "tea"}, 418, ""),
    ("Calls/steps", 5, [0, 1, 4, 9, 16], ""),
    ("Calls/parallelSteps", 5, [0, 1, 2, 3, 4], ""),
    ("Calls/stepFails", None, "terminal: again", ""),
    ("Calls/stepRetries", None, 3, TYPESCRIPT_ONLY),
    ("Calls/handlerRetries", "K", 3, ""),
    ("Calls/call", "x", "x", ""),
    ("Calls/callObject", {"key": "K", "by": 2}, 2, ""),
    ("Calls/callFails", "m", "418: m", ""),
    ("Calls/callWithHeaders", "h", "h", ""),
    ("Calls/callTwice", "K2", [1, 1], ""),
    ("Calls/sendAndAttach", "K3", "K3", ""),
    ("Calls/sendLater", "K4", [5, 5], TYPESCRIPT_ONLY),
    ("Calls/cancelCallee", None, "409: Cancelled", ""),
    ("Calls/sleep", 50, "awake", ""),
    ("Calls/completeOwn", "v", ["v", "refused"], ""),
    ("Calls/signalOther", "sent", "sent", ""),
    ("Calls/timeout", None, "timed out", TYPESCRIPT_ONLY),
    ("Calls/all", None, ["a", "b", "c"], ""),
    ("Calls/allFails", None, "broken", TYPESCRIPT_ONLY),
    ("Calls/race", None, "fast", ""),
    ("Calls/any", None, "good", TYPESCRIPT_ONLY),
    ("Calls/allSettled", None, ["good", "!broken"], TYPESCRIPT_ONLY),
    ("Calls/nested", None, ["a", "b"], TYPESCRIPT_ONLY),
    ("Calls/same", None, True, ""),
    ("Calls/large", 3_000_000, 3_000_000, ""),
    ("Counter/K5/fill", ["b", "a", "cc"], ["a", "b", "cc"], ""),
    ("Counter/K5/clearAll", None, [None, []], ""),
    ("Counter/K5/slowAdd", 3, 3, ""),
    ("Lazy/K/add", 1, [1, ["value"]], ""),
    ("More/unnamedSteps", None, [1, None, ""], TYPESCRIPT_ONLY),
    ("More/binaryStep", None, [0, 255, 10], TYPESCRIPT_ONLY),
    ("More/stepIsTerminal", None, [402, "no money", {"account": "7"}], ""),
    ("More/seesMetadata", None, [409, "with metadata", {"a": "1", "b ü": "2"}], ""),
    ("More/dates", None, True, TYPESCRIPT_ONLY),
    ("More/sends", "K6", [True, 1], ""),
    ("More/workflows", "K7", [None, ["Ada said yes", "Ada"]], ""),
    ("More/runsTwice", "K8", "409 the workflow method was already invoked", ""),
    ("More/refusedPromise", None, "410 closed", ""),
    ("More/emptyPromise", None, None, TYPESCRIPT_ONLY),
    ("More/mapped", None, [2, 418, "slept"], TYPESCRIPT_ONLY),
    ("More/inTime", None, "in time", TYPESCRIPT_ONLY),
    ("More/many", 20, 190, ""),
    ("More/byName", "K9", 4, TYPESCRIPT_ONLY),
    ("More/rawBytes", None, ["More/about", "[1]", None, None, None, None], TYPESCRIPT_ONLY),
    ("Store/K/edit", None, ["K", 2, None, ["a", "b", "never there"]], ""),
    ("Store/K/failsAfterSet", None, 500, ""),
    ("Store/K/see", None, ["K", 3, None, ["a"]], ""),
]
"""Each case's path, input and expected response, which is restate-server's.

K stands for a key that no other test uses. The cases of one object run in order.
"""
runs = itertools.count(1)


class Ingress:
    def __init__(self, port: int) -> None:
        self.port = port

    def ask(self, path: str, body: Any = None, method: str = "POST", **headers: str) -> Any:
        """Send a request, and return the decoded response, or the status if it is an error."""
        data = None if body is None else json.dumps(body).encode()
        given = {name.replace("_", "-"): value for name, value in headers.items()}
        if data is not None:
            given["content-type"] = "application/json"
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}/{path}", data, given, method=method)
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX) as answer:
                text = answer.read()
                return json.loads(text) if text else None
        except urllib.error.HTTPError as error:
            return error.code

    def raw(self, path: str, text: str) -> bytes | int:
        """Send a request, and return the raw response, or the status if it is an error."""
        url = f"http://127.0.0.1:{self.port}/{path}"
        request = urllib.request.Request(url, text.encode(), {"content-type": "application/json"}, method="POST")
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX) as answer:
                found: bytes = answer.read()
                return found
        except urllib.error.HTTPError as error:
            return error.code

    def check(self, mode: str, without: Sequence[str] = ()) -> None:
        """Run all cases concurrently, except that those of one object run in order."""
        mine = f"run{next(runs)}-"
        language = mode.partition(",")[0]
        asked = [each for each in QUESTIONS if each[3] in ("", language) and each[0] not in without]

        def of(name: str) -> list[tuple[str, Any, Any]]:
            def own(value: Any) -> Any:
                return json.loads(json.dumps(value).replace('"K', f'"{mine}K'))

            found = [(path.replace("/K", f"/{mine}K"), own(body), own(right)) for path, body, right, _ in asked]
            return [each for each in found if each[0].startswith(name)]

        def in_order(cases: list[tuple[str, Any, Any]]) -> list[str]:
            answers = [(path, self.ask(path, body), right) for path, body, right in cases]
            return [f"{path}: {given} instead of {right}" for path, given, right in answers if given != right]

        groups = [[each] for each in of("Calls") + of("More")] + [of("Counter"), of("Lazy"), of("Store")]
        with ThreadPoolExecutor(len(groups)) as threads:
            wrong = [line for lines in threads.map(in_order, groups) for line in lines]
        assert not wrong, f"{mode}: {wrong}"


def register(port: int, mode: str, target: int, **more: Any) -> admin_pb2.Deployment:
    http = admin_pb2.HttpEndpoint(http_1=mode.endswith("HTTP/1.1"))
    address = f"http://127.0.0.1:{target}"
    request = admin_pb2.RegisterDeploymentRequest(address=address, http=http, **more)
    deadline = time.monotonic() + SECONDS_MAX
    with grpc.insecure_channel(f"127.0.0.1:{port + 1}") as channel:
        while True:
            try:
                return admin_pb2_grpc.AdminStub(channel).RegisterDeployment(request, timeout=15).deployment
            except grpc.RpcError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)


@contextmanager
def asking(port: int) -> Iterator[admin_pb2_grpc.AdminStub]:
    with grpc.insecure_channel(f"127.0.0.1:{port + 1}") as channel:
        yield admin_pb2_grpc.AdminStub(channel)


@contextmanager
def serving(mode: str, directory: Path, **environment: str) -> Iterator[tuple[Process, int]]:
    port = free_ports(1)
    process = endpoint(mode, directory, port, **environment)
    process.start()
    try:
        yield process, port
    finally:
        process.kill()
        print(process.log.read_text(errors="replace")[-4_000:])


@contextmanager
def node(
    directory: Path, *settings: str, environment: dict[str, str] | None = None
) -> Iterator[tuple[Process, Ingress]]:
    port = free_ports(4)
    process = node_process(directory, port, *(part for each in settings for part in ("--set", each)))
    process.environment = environment or {}
    process.start()
    try:
        wait_until_healthy(process, port)
        yield process, Ingress(port)
    finally:
        process.kill()
        print(process.log.read_text(errors="replace")[-4_000:])


AWS = {
    "AWS_ACCESS_KEY_ID": "AKIAnode", "AWS_SECRET_ACCESS_KEY": "secret", "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null", "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
}  # fmt: skip
"""The tests also set AWS_ENDPOINT_URL, so no request leaves this machine."""
