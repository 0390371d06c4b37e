"""Takes the pictures of the web UI for README.md and docs: ``python -m tests.ui.screenshots DIRECTORY``."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import Browser, Page, sync_playwright

from tests.cluster.real_node import RealNode, start_node
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.tools import tool
from tests.ui.conftest import open_dialog, open_page, open_trouble, populate_shop, send, wait_for_status
from tests.ui.staged_incident import stage_incident

# Applies [pattern, replacement] pairs to every JSON response that the page receives.
REWRITE_RESPONSES = """replacements => {
    const original = fetch;
    window.fetch = async (...request) => {
        const response = await original(...request);
        if (!response.headers.get("content-type")?.includes("json")) return response;
        const replace = (text, [pattern, by]) => text.replace(new RegExp(pattern, "g"), by);
        return new Response(replacements.reduce(replace, await response.text()), response);
    };
}"""


class Scene:
    """A node with apps, and a page that shows ordinary addresses and paths in place of this machine's."""

    def __init__(self, node: RealNode, page: Page, cleanup: ExitStack) -> None:
        self.node, self.page, self._cleanup = node, page, cleanup
        replacements = [
            (rf"unix:{re.escape(str(node.directory))}/([\w-]+)\.sock", "$1:9080"),
            (re.escape(f"{node.directory}/"), ""),
            (re.escape(f"{ROOT}/") + "(sdk/|tests/)?", ""),
            (r'"grpc_port": ?\d+', '"grpc_port":8081'),
        ]
        page.add_init_script(f"({REWRITE_RESPONSES})({json.dumps(replacements)})")

    def deploy(self, host: str, program: str, **environment: str) -> None:
        """Start and register an app, whose address the page shows as ``host``:9080."""
        path = self.node.directory / f"{host}.sock"
        self._cleanup.callback(self.node.app(path, program, **environment).stop)
        self.node.done("deployments", "register", f"unix:{path}")

    def show(self, path: str) -> None:
        open_page(self.page, self.node, path)
        self.page.wait_for_selector("h1")
        self.page.wait_for_selector("#nav .health")

    def save(self, file: Path) -> None:
        self.page.wait_for_timeout(1_500)
        text = self.page.inner_text("body")
        for private in (str(ROOT), str(self.node.directory), str(Path.home()), sys.base_prefix, "127.0.0.1"):
            assert private not in text, f"{file.name} would show {private}"
        self.page.screenshot(path=file)


@contextmanager
def new_scene(browser: Browser, height: int) -> Iterator[Scene]:
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(TemporaryDirectory(prefix="holdfast-shots-", ignore_cleanup_errors=True))
        node = start_node(Path(directory))
        cleanup.callback(node.process.stop)
        with browser.new_page(viewport={"width": 1280, "height": height}, device_scale_factor=1.5) as page:
            yield Scene(node, page, cleanup)


def take_home_picture(browser: Browser, into: Path) -> None:
    """Stage an incident, and take a picture of Home with one line opened."""
    with new_scene(browser, 920) as scene, ExitStack() as cleanup:
        stage_incident(scene.node, cleanup)
        scene.show("")
        open_trouble(scene.page, "3 invocations of payments/refund")
        scene.save(into / "home.png")


def take_order_picture(browser: Browser, into: Path) -> None:
    """Take a picture of an order of the sample shop that waits for its courier."""
    with new_scene(browser, 800) as scene:
        scene.deploy("shop", "-m tests.ui.shop")
        waits = populate_shop(scene.node, hostile="Solveig")
        time.sleep(30)  # The wait should stand out in the timeline.
        scene.show(f"invocations/{waits}")
        scene.save(into / "invocation.png")


def take_resume_picture(browser: Browser, into: Path) -> None:
    """Pause six payments, deploy a fix at a new address, and take a picture of the dialog that resumes them."""
    with new_scene(browser, 660) as scene:
        scene.deploy("payments-v1", "-m tests.ui.payments", SERVICE="payments")
        for payment in [send(scene.node, "payments/pay", "CHF") for _ in range(6)]:
            wait_for_status(scene.node, payment, "paused")
        scene.deploy("payments-v2", "-m tests.ui.payments", SERVICE="payments", FIXED="1")
        scene.show("")
        open_dialog(open_trouble(scene.page, "payments/pay"), "Resume…").get_by_role(
            "button", name="Resume 6 invocations"
        ).wait_for()
        scene.save(into / "resume.png")


def take_tutorial_picture(browser: Browser, into: Path) -> None:
    """Run the tutorial's app until its faulty order is paused, and take a picture of that invocation."""
    app_code = next(block for block in blocks(ROOT / "docs/start/tutorial.md") if block.argument == "checkout.py")
    with new_scene(browser, 800) as scene:
        program = scene.node.directory / "checkout.py"
        program.write_text(app_code.text)
        scene.deploy("checkout", str(program))
        order = send(scene.node, "checkout/place", {"id": "order-3", "cents": 4200, "country": "NL"})
        wait_for_status(scene.node, order, "paused")
        scene.show(f"invocations/{order}")
        scene.save(into / "tutorial.png")


def main(into: Path) -> None:
    into.mkdir(parents=True, exist_ok=True)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=tool("chromium")) as browser:
        for take in (take_home_picture, take_resume_picture, take_tutorial_picture, take_order_picture):
            take(browser, into)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
