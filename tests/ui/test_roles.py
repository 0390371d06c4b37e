"""Each page works with each kind of token, and offers only the actions that the token permits."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.cluster.real_node import RealNode, start_node
from tests.shared_nodes import shared
from tests.ui.conftest import open_page

pytestmark = pytest.mark.slow

TOKENS = {
    "admin": ("--role", "admin"),
    "operator": ("--role", "operator"),
    "limited": ("--role", "operator", "--service", "stock"),
    "reader": ("--role", "read-only"),
    "status": ("--role", "status-only"),
}
OF_SERVICES = {
    *("Pause", "Cancel…", "Kill…", "Signal…", "Resolve or reject…", "Call", "Send", "Remove…"),
    *("Add a rule…", "Edit…", "Reset…", "Create…", "Run now", "Backfill…", "Delete…", "Pause the service…"),
}
OF_CLUSTER = {"Register…", "Move…", "Maintain…"}
OF_ADMINS = {"Override…", "Set a value…", "Clear all…", "Add a node…", "Replication…", "Pause…", "Drain…"}
ACTIONS = OF_SERVICES | OF_CLUSTER | OF_ADMINS
SECRET = "a confidential value"


@pytest.fixture(scope="module")
def site():
    """A node that requires tokens, the tokens by name, and the id of an invocation that waits for an awakeable."""
    with TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        file = directory / "tokens.toml"
        outside = RealNode(directory, None)
        tokens = {each: outside.done("token", each, *options, "--file", str(file)) for each, options in TOKENS.items()}
        node = start_node(directory, "--set", f"security.tokens={file}")
        app = node.app(directory / "app.sock", "-m tests.ui.shop")
        try:
            node.environment["HOLDFAST_TOKEN"] = tokens["admin"]
            node.done("deployments", "register", f"unix:{name}/app.sock")
            node.done("limits", "set", "stock/left", "--at-once", "5")
            node.done("schedules", "create", "yearly", "stock/mug/offer", f'"{SECRET}"', "--cron", "0 0 1 1 *")
            node.done("call", "stock/mug/offer", f'"{SECRET}"')
            yield shared((node, tokens, node.done("send", "stock/mug/recount")), node.address, token=tokens["admin"])
        finally:
            app.stop()
            node.process.stop()


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("admin", ACTIONS),
        ("operator", OF_SERVICES | OF_CLUSTER),
        ("limited", OF_SERVICES),
        ("reader", set()),
        ("status", set()),
    ],
)
def test_pages_offer_what_the_token_permits(site, page, name, expected):
    node, tokens, waiting = site
    open_page(page, node)
    page.get_by_label("Token").fill(tokens[name])
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="Home").wait_for()
    assert bool(page.locator("#nav").get_by_role("link", name="Backup").count()) is (name != "limited")

    offered, texts = set(), ""
    paths = [
        "services",
        "services/stock/left",
        "deployments",
        "objects",
        "objects/stock/mug",
        "limits",
        "schedules/yearly",
    ]
    paths += ["schedules", "invocations", *(["cluster", "sources", "backup"] if name != "limited" else [])]
    for path in (*paths, f"invocations/{waiting}"):
        page.evaluate("async path => (await import('/ui/app.js')).go(path)", path)
        page.locator(f".page[data-key='/ui/{path}'] h1").wait_for()  # A page that failed to load has no heading.
        if waiting in path:
            page.get_by_label("Awaited from outside").wait_for()
        offered |= set(page.locator("main button").all_text_contents())
        texts += page.locator("main").text_content()
    assert offered & ACTIONS == expected
    assert (SECRET in texts) is (name != "status")
    assert ("hidden for this token" in texts) is (name == "status")
