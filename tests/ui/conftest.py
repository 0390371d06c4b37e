"""Fixtures for browser tests: a node and a cluster that run the sample shop, and the system's Chromium."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen
from uuid import uuid4

import pytest

from benchmarks.harness.cluster import serving
from benchmarks.harness.processes import Process
from tests.cluster.real_node import RealNode, start_node
from tests.cluster.workers.helpers import listed
from tests.shared_nodes import shared
from tests.ui.chromium import run_chromium
from tests.ui.hostile import HOSTILE
from tests.waiting import SECONDS_MAX, eventually


@pytest.fixture(scope="package")
def browser() -> Iterator[Any]:
    """Don't import this elsewhere: outside a package, it would stay active for all later tests."""
    yield from run_chromium()


@pytest.fixture
def page(browser: Any) -> Iterator[Any]:
    """A browser page. The test fails if the page raises an error or executes injected markup."""
    context = browser.new_context(viewport={"width": 1440, "height": 900})
    opened = context.new_page()
    opened.set_default_timeout(1000 * SECONDS_MAX)
    errors: list[str] = []
    opened.on("pageerror", lambda error: errors.append(str(error)))
    opened.on(
        "console", lambda message: errors.append(message.text) if "Content Security Policy" in message.text else None
    )
    yield opened
    assert opened.evaluate("window.hacked") is None, "a string was interpreted as HTML"
    context.close()
    assert not errors


@pytest.fixture(scope="module")
def shop() -> Iterator[RealNode]:
    with TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name:
        node = start_node(Path(name))
        app = node.app(Path(name) / "app.sock", "-m tests.ui.shop")
        try:
            node.done("deployments", "register", f"unix:{name}/app.sock", "-m", f"note={HOSTILE}")
            populate_shop(node)
            yield shared(node, node.address)
        finally:
            app.stop()
            node.process.stop()


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[RealNode]]:
    """Three nodes with a continuous backup, on which the shop is registered but has not been called.

    Tests share them, so each uses its own names and leaves the nodes running. The scope is one module, because
    starting them takes as much CPU as a minute of leaving them idle."""
    with TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        # With this grace, no version of workers takes over in the middle of a dialog.
        settings = (
            "node.partitions=3",
            "log.public_logs=0",
            f"backup.url=file://{directory}/backup",
            "workers.grace=1h",
        )
        with serving("tests.ui.shop", directory, settings=settings) as (cluster, _):
            yield shared(
                [
                    RealNode(directory, process, port, port + 1, port + 2)
                    for process, port in zip(cluster.nodes, cluster.ports, strict=True)
                ],
                cluster.grpc[0],
            )


@pytest.fixture
def node(nodes: list[RealNode]) -> RealNode:
    """One of the three `nodes`. It leads only some partitions, so it forwards the other requests."""
    return nodes[-1]


class Payments:
    """Runs versions of `tests.ui.payments` under a service name of its own."""

    def __init__(self, node: RealNode) -> None:
        self.name = f"payments{uuid4().hex[:6]}"
        self.processes: list[Process] = []
        self._node = node

    def start(self, *, fixed: bool) -> str:
        """Start a version as an endpoint, and return its address."""
        path = self._node.directory / f"{self.name}-{len(self.processes)}.sock"
        self.processes.append(self._node.app(path, "-m tests.ui.payments", **self._environment(fixed)))
        return f"unix:{path}"

    def register(self, *, fixed: bool) -> str:
        """Start and register a version, and return the deployment's id."""
        registered = self._node.json("deployments", "register", self.start(fixed=fixed))
        return str(registered["deployment"]["id"])

    def start_worker(self, version: str, *, fixed: bool = True) -> Process:
        """Start a worker, and wait until it has connected."""
        environment = {**self._environment(fixed), "HOLDFAST_CONNECT": self._node.address, "HOLDFAST_VERSION": version}
        log = self._node.directory / f"{version}.log"
        worker = Process(version, [sys.executable, "-m", "tests.ui.payments"], log, environment)
        self.processes.append(worker)
        worker.start()
        eventually(lambda: listed(self._node, version), f"a worker of {version}", process=worker)
        return worker

    def _environment(self, fixed: bool) -> dict[str, str]:
        return {"SERVICE": self.name, **({"FIXED": "1"} if fixed else {})}


@pytest.fixture
def payments(node: RealNode) -> Iterator[Payments]:
    """An app whose invocations and deployments are removed from the shared cluster afterwards."""
    app = Payments(node)
    try:
        yield app
        unfinished = f"SELECT id FROM sys_invocation WHERE target_service_name = '{app.name}' AND completed_at IS NULL"
        if ids := [row["id"] for row in node.json("sql", unfinished)["rows"]]:
            node.cli("invocations", "kill", *ids)
        for deployment in node.json("deployments", "list")["deployments"]:
            if any(service["name"] == app.name for service in deployment["services"]):
                node.done("deployments", "remove", deployment["id"], "--force", "--yes")
    finally:
        for process in app.processes:
            process.kill()


def wait_for_status(node: RealNode, invocation_id: str, status: str) -> Any:
    """Wait until an invocation has a status, as the command line spells it, and return its description."""

    def described() -> Any:
        found = node.json("invocations", "describe", invocation_id)
        return found["invocation"]["status"] == status and found

    return eventually(described, f"{invocation_id} is {status}")


def populate_shop(node: RealNode, hostile: str = HOSTILE) -> str:
    """Create every kind of work that the pages show, and return the id of the order that waits for a courier."""
    order = {"customer": "Ada", "city": "Longyearbyen", "items": ["kettle", "mug"]}
    waits = send(node, "checkout/place", order)
    for _ in range(11):
        send(node, "checkout/place", order | {"city": "Oslo"})
    send(node, "invoices/bill", {"name": hostile})
    send(node, "invoices/bill", {"name": "Bjarne"})
    send(node, "stock/samovar/recount")
    send(node, f"stock/{hostile}/reserve", 1)
    for _ in range(4):
        send(node, "stock/samovar/reserve", 1)
    send(node, "stock/teapot/reserve", 5_000)
    send(node, "refund/r-17/run", 40)
    daily = ("--cron", "0 7 * * 1-5", "--time-zone", "Europe/Berlin")
    node.done("schedules", "create", f"recount {hostile}", "stock/teapot/recount", *daily)
    eventually(lambda: len(node.json("status")["troubles"]) >= 1, "the invoices are paused")
    return waits


def send(node: RealNode, target: str, body: object = None) -> str:
    """Send a call over HTTP, which accepts any string as a key, and return the invocation's id."""
    content = None if body is None else json.dumps(body).encode()
    headers = {"content-type": "application/json"} if content else {}
    wanted = Request(f"http://127.0.0.1:{node.http}/{quote(target)}/send", content or b"", headers)
    with urlopen(wanted, timeout=20) as response:
        found: str = json.load(response)["invocationId"]
        return found


def open_page(page: Any, node: RealNode, path: str = "") -> None:
    page.goto(f"http://127.0.0.1:{node.admin}/ui/{path}")


def wait_for_text(page: Any, text: str, seconds: float = SECONDS_MAX) -> None:
    """Wait until a page or an element contains ``text``, even if it is truncated or collapsed."""
    page.get_by_text(text).first.wait_for(state="attached", timeout=1000 * seconds)


def open_trouble(page: Any, text: str) -> Any:
    """Open the line on Home that contains ``text``, and return it."""
    line = page.locator(".troubles > li", has_text=text)
    line.locator("summary").click()
    return line


def press(within: Any, label: str) -> None:
    """Click a button of a page or an element, as soon as it is enabled."""
    within.get_by_role("button", name=label, exact=True).click()


def open_dialog(within: Any, label: str, **fields: str | bool) -> Any:
    """Click the button that opens a dialog, fill in its fields by name, and return the dialog."""
    press(within, label)
    dialog = getattr(within, "page", within).locator("dialog")
    for name, value in fields.items():
        control = dialog.locator(f"[name={name}]")
        if isinstance(value, bool):
            control.set_checked(value)
        elif control.evaluate("control => control.tagName") == "SELECT":
            control.select_option(value)
        else:
            control.fill(value)
    return dialog


def wait_until_closed(page: Any) -> None:
    """Wait until a dialog has closed after its request succeeded. Its toast is too short-lived to wait for."""
    page.locator("dialog").wait_for(state="detached")


def confirm(dialog: Any, label: str) -> None:
    """Ask for a dialog's preview, and submit it."""
    press(dialog, "Preview")
    press(dialog, label)
