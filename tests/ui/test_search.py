"""The search dialog finds every kind of named thing, by keyboard alone."""

from __future__ import annotations

import pytest

from tests.ui.conftest import open_page, send, wait_for_status
from tests.ui.hostile import hostile
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_every_named_thing_is_found(node, page):
    schedule, rule, key, customer = map(hostile, ("schedule", "rule", "key", "customer"))
    node.done("schedules", "create", schedule, "desk/echo", "1", "--cron", "0 0 1 1 *")
    node.done("limits", "set", rule, "--at-once", "1")
    node.done("state", "set", "stock", key, "left", "1")  # No invocation has this key.
    order = send(node, "checkout/place", {"customer": customer, "city": "Oslo", "items": []})
    wait_for_status(node, order, "completed")
    waiting = send(node, f"stock/{hostile('shelf')}/recount")
    [awaited] = eventually(lambda: node.json("invocations", "describe", waiting)["awaiting"], "it waits")
    deployment = node.json("services", "describe", "desk")["deployment_id"]

    open_page(page, node, "sql")
    page.get_by_role("heading", name="SQL").wait_for()
    for text, kind, heading in (
        ("refund", "service", "refund"),
        ("refund/approve", "handler", "Try approve"),
        (deployment, "deployment", "Deployments"),
        (schedule, "schedule", schedule),
        (rule, "rule", "Limits"),
        (key, "object", f"stock/{key}"),
        ("node-2", "node", "Cluster"),
        (f"customer={customer}", order[-8:], "checkout/place"),
        (awaited["awakeable_id"], waiting[-8:], "recount"),
        (order, order[-8:], "checkout/place"),
        ("back", "page", "Backup"),
    ):
        page.keyboard.press("/")
        page.keyboard.insert_text(text)
        page.locator("#found[aria-busy=false]").wait_for()
        assert page.locator("#found [aria-selected=true]").text_content().endswith(kind), text
        assert not page.locator("#found .bad:not(.icon)").count()
        page.keyboard.press("Enter")
        page.locator("dialog").wait_for(state="detached")
        page.get_by_role("heading", name=heading).first.wait_for()
    node.done("invocations", "kill", waiting)
    node.done("schedules", "delete", schedule, "--yes")
    node.done("limits", "reset", rule)
