"""A node with few invoker slots and the app of this folder, and a set of invocations in every status."""

from __future__ import annotations

import http.client
import json
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.cluster.real_node import RealNode, start_node
from tests.waiting import eventually

PARTITIONS = 2
SLOTS = 10
"""Attempts that each partition runs at once."""


@dataclass
class Site:
    node: RealNode
    deployment: str

    def request(self, method, path, document=None, headers=None, port=None):
        """Return the status and the document of a response, by default from the admin port."""
        with closing(http.client.HTTPConnection("127.0.0.1", port or self.node.admin, timeout=60)) as connection:
            body = None if document is None else json.dumps(document)
            content = {} if body is None else {"content-type": "application/json"}
            connection.request(method, path, body, content | (headers or {}))
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read() or "null")

    def send(self, path, value=None, headers=None):
        status, answer = self.request("POST", path, value, headers, self.node.http)
        assert status == 202, answer
        return answer["invocationId"]

    def statuses(self, ids):
        rows = self.node.json("sql", "SELECT id, status FROM sys_invocation")["rows"]
        return {row["id"]: row["status"] for row in rows if row["id"] in ids}

    def wait_for(self, ids, **counts):
        """Wait until the given number of the invocations has each status."""
        wanted = {name.replace("_", "-"): count for name, count in counts.items()}
        eventually(lambda: Counter(self.statuses(ids).values()) == wanted, f"the invocations are {wanted}", 60)

    def starts(self, name):
        """Return how many handlers have run their first step with this name."""
        return (self.node.directory / "starts").read_text().splitlines().count(name)


@contextmanager
def running_site() -> Iterator[Site]:
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        (directory / "starts").touch()
        settings = (f"node.partitions={PARTITIONS}", f"invoker.concurrent_attempts_max={SLOTS}")
        node = start_node(directory, *(word for setting in settings for word in ("--set", setting)))
        try:
            app = node.app(directory / "app.sock", "-m tests.cluster.selection.app", STARTS=str(directory / "starts"))
            try:
                deployment = node.json("deployments", "register", f"unix:{directory}/app.sock")["deployment"]["id"]
                yield Site(node, deployment)
            finally:
                app.kill()
        finally:
            node.process.kill()


def populate(site: Site) -> dict[str, set[str]]:
    """Create invocations in every status, and return their ids by label."""
    vip = {"x-holdfast-attributes": "customer=4711"}
    labels = {
        "succeeded": {site.send("/jobs/succeed/send", headers=vip)},
        "failed": {site.send("/jobs/fail/send")},
        "backing_off": {site.send("/jobs/back_off/send")},
        "paused": {site.send("/jobs/pause/send")},
        "scheduled": {site.send("/jobs/succeed/send?delay=1h")},
        "ada": {site.send("/cart/ada/wait/send", "ada", vip)},
        "ada_pending": {site.send("/cart/ada/wait/send", "ada")},
        "ada_in_acme": {site.send("/restate/scope/acme/send/cart/ada/wait", "ada")},
        "o'hara": {site.send("/cart/o'hara/wait/send", "o'hara")},
    }
    settled = set().union(*labels.values())
    site.wait_for(settled, completed=2, backing_off=1, paused=1, scheduled=1, suspended=3, pending=1)
    running, work = PARTITIONS * SLOTS, set()
    while len(work) <= running or site.starts("work") < running:
        # The idempotency key picks a random partition. Without it, a burst of calls goes to a single one.
        work.add(site.send("/jobs/work/send", "work", {"idempotency-key": str(len(work))}))
        if len(work) > running:
            eventually(lambda: site.starts("work") >= list(site.statuses(work).values()).count("running"), "they run")
    site.wait_for(work, running=running, ready=len(work) - running)
    for status in ("running", "ready"):
        labels[status] = {each for each, found in site.statuses(work).items() if found == status}
    return labels


FILTERS = {
    "status=running": "running",
    "status=ready": "ready",
    "status=pending": "ada_pending",
    "status=scheduled&status=paused": "scheduled paused",
    "status=backing_off": "backing_off",
    "status=suspended": "ada ada_in_acme o'hara",
    "status=completed": "succeeded failed",
    "status=succeeded": "succeeded",
    "status=failed&status=paused": "failed paused",
    "service=cart": "ada ada_pending ada_in_acme o'hara",
    "service=car": "",
    "service=jobs&handler=succeed": "succeeded scheduled",
    "key=ada": "ada ada_pending",
    "service=cart&key=ada": "ada ada_pending",
    "service=cart&key=ada&scope=acme": "ada_in_acme",
    "scope=acme": "ada_in_acme",
    "key=o'hara": "o'hara",
    "attribute=customer=4711": "succeeded ada",
    "attribute=customer=4711&status=suspended": "ada",
    "attribute=customer=04711": "",
    "service=cart&deployment={deployment}": "ada ada_in_acme o'hara",
    "deployment=dp_unknown": "",
    "service=cart&since=1h": "ada ada_pending ada_in_acme o'hara",
    "service=cart&since=30000d": "ada ada_pending ada_in_acme o'hara",
    "until=1h": "",
    "service=jobs&where=status = 'paused' OR status = 'suspended'": "paused",
}
"""Filters, each with the labels of the invocations that it selects."""


def parameters_of(site: Site, query: str) -> list[tuple[str, str]]:
    return [tuple(pair.split("=", 1)) for pair in query.format(deployment=site.deployment).split("&")]


def selected_by(labels: dict[str, set[str]], query: str) -> set[str]:
    return set().union(*(labels[label] for label in FILTERS[query].split()))
