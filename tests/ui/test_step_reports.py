"""Operators see a step's details, progress and weight, on the page and on the command line."""

from __future__ import annotations

import pytest

from tests.cluster.real_node import start_node
from tests.ui.conftest import open_page, send, wait_for_text
from tests.ui.hostile import HOSTILE
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_details_progress_and_weights_are_shown(page, tmp_path):
    node = start_node(tmp_path)
    app = node.app(tmp_path / "app.sock", "-m tests.ui.reporting_app")
    try:
        node.done("deployments", "register", f"unix:{tmp_path}/app.sock")
        invocation = send(node, "agents/work", HOSTILE)
        causes = ("recorded the progress", "with the weight 600", "has paused it")
        eventually(lambda: all(map(node.done("invocations", "why", invocation).__contains__, causes)), "it waits")
        assert "750; paused until" in node.done("limits", "list")
        open_page(page, node, f"invocations/{invocation}")
        wait_for_text(page, f"model: {HOSTILE}")
        wait_for_text(page, "input_tokens: 812")
        assert page.locator(".lane dt", has_text="Progress").count() == 1
        wait_for_text(page.locator(".step-facts"), "input_tokens 812")
        wait_for_text(page.locator(".lane", has=page.locator(".bar.failed"), has_text="throttled"), "retrying")
    finally:
        app.stop()
        node.process.stop()
