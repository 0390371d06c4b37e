"""A round of work, which the apps' functions ``begin`` and ``finish`` drive. A recording has two rounds."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from importlib import import_module
from types import ModuleType
from typing import Any

from benchmarks.harness.processes import NAMESPACE_HEADER
from tests.stored_data.host import Host
from tests.waiting import SECONDS_MAX, eventually

ROUNDS = ("tables", "tail")
"""At the kill, the first round's work is in the tables, and the second's is only in the tail of the log."""


def read_ledger(host: Host) -> list[list[str]]:
    """Return the round, the effect and the reference of each line."""
    return [line.split(" ") for line in (host.directory / "ledger").read_text().splitlines()]


@dataclass(frozen=True)
class Round:
    host: Host
    name: str
    rules: int
    """The SDK's rules in the first life."""
    command: Callable[..., str]
    """Runs ``holdfast`` with these arguments against the node, and returns its output."""
    ids: dict[str, str] = field(default_factory=dict)
    """The invocations that `send` has started, by their names."""
    expected: Counter[tuple[str, str]] = field(default_factory=Counter)
    """All effects that the second life must have."""
    namespace: str = ""

    def apps(self) -> Iterator[tuple[ModuleType, Round]]:
        """Yield each app of the host's format, with this round in the app's namespace."""
        for number in range(1, self.host.format + 1):
            app = import_module(f"tests.stored_data.apps.format_{number}")
            yield app, replace(self, namespace=self.host.namespace_of(number))

    def of_round(self, name: str) -> Round:
        return replace(self, name=name)

    def part(self, name: str) -> Round:
        """Return the part of this round whose lines in the ledger begin with ``ROUND.name``."""
        return self.of_round(f"{self.name}.{name}")

    def references(self, effect: str) -> list[str]:
        """Return the reference of each time that an effect has happened, in either life."""
        return [reference for who, what, reference in read_ledger(self.host) if (who, what) == (self.name, effect)]

    def wait_for(self, *effects: str) -> None:
        for effect, count in Counter(effects).items():
            eventually(lambda e=effect, n=count: len(self.references(e)) >= n, f"{self.name} has {count} of {effect}")

    def expect(self, *effects: str) -> None:
        self.expected.update((self.name, effect) for effect in effects)

    def call(self, path: str, body: object = None, key: str = "") -> Any:
        status, content = self._request("POST", path, body, key)
        assert status in (200, 202), (path, status, content)
        return json.loads(content or "null")

    def send(self, name: str, path: str, body: object = None, query: str = "", is_keyed: bool = True) -> None:
        """Start an invocation. Idempotency keys spread the work over the partitions; a workflow takes none."""
        assert name not in self.ids
        self.ids[name] = self.call(f"{path}/send{query}", body, name if is_keyed else "")["invocationId"]

    def signal(self, name: str, signal: str = "go") -> None:
        self.call("/remote/signal", {"invocation": self.ids[name], "name": signal})

    def cancel(self, name: str) -> None:
        self.call("/remote/cancel", self.ids[name])

    def status(self, name: str) -> int:
        """Wait for an invocation to end, and return the HTTP status of its outcome."""
        return self._attach(name)[0]

    def result(self, name: str) -> Any:
        status, content = self._attach(name)
        assert status == 200, (self.name, name, status, content)
        return json.loads(content or "null")

    def stream(self, name: str) -> list[Any]:
        lines = self._request("GET", f"/holdfast/stream/{self.ids[name]}")[1].splitlines()
        return [json.loads(line.removeprefix("data:").strip() or "null") for line in lines if line.startswith("data:")]

    def holdfast(self, *arguments: str) -> str:
        return self.command(*arguments, *(("--namespace", self.namespace) if self.namespace else ()))

    def sql(self, query: str) -> list[dict[str, Any]]:
        return json.loads(self.holdfast("sql", query, "--json"))["rows"]

    def _attach(self, name: str) -> tuple[int, str]:
        try:
            return self._request("GET", f"/restate/invocation/{self.ids[name]}/attach")
        except TimeoutError:
            raise AssertionError(self.holdfast("invocations", "why", self.ids[name])) from None

    def _request(self, method: str, path: str, body: object = None, key: str = "") -> tuple[int, str]:
        headers = {
            "content-type": "" if body is None else "application/json",
            "idempotency-key": key and f"{self.name}-{key}",
            NAMESPACE_HEADER: self.namespace,
        }
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.host.port}{path}",
            None if body is None else json.dumps(body).encode(),
            {name: value for name, value in headers.items() if value},
            method=method,
        )
        try:
            with urllib.request.urlopen(request, timeout=SECONDS_MAX) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
