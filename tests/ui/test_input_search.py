"""The list of invocations shows the inputs and searches them, and a bulk action keeps to that search."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.cluster.real_node import RealNode
from tests.ui.conftest import open_dialog, open_page, press, send, wait_for_text
from tests.ui.hostile import hostile
from tests.waiting import eventually

pytestmark = pytest.mark.slow

MANY = 105
"""More matches than the list fetches by their ids."""


def rows_of(page: Any) -> set[str]:
    return set(page.evaluate("[...document.querySelectorAll('.rows tr[data-key^=inv_]')].map(row => row.dataset.key)"))


def test_a_call_is_found_by_its_argument_and_only_the_matches_are_purged(shop: RealNode, page: Any, tmp_path: Path):
    customer, group = hostile("Müller"), "team_100%\\'s"
    wanted = send(shop, "desk/echo", f"order 4711 of {customer}")
    for number in range(MANY):
        send(shop, "desk/echo", f"order {number} of {group}")
    bystanders = {send(shop, "desk/echo", each) for each in ("teamX1000\\'s", "x" * 5_000 + group)}
    of_desk = ("invocations", "list", "--service", "desk", "--status", "completed", "--limit", "1000")
    eventually(lambda: len(shop.json(*of_desk)["invocations"]) == MANY + 3, "all have ended")

    open_page(page, shop, "invocations")
    wait_for_text(page.locator(".rows"), group)
    page.screenshot(path=tmp_path / "list.png")
    page.get_by_role("searchbox").fill(customer.upper())
    press(page, "Search the inputs")
    eventually(lambda: rows_of(page) == {wanted}, "the call is found")
    wait_for_text(page.locator(".rows .input"), customer)
    wait_for_text(page.locator(".note"), "1 longer than 4 KiB")
    assert page.locator(".rows td.c-input mark").all_text_contents() == [customer]
    page.screenshot(path=tmp_path / "found.png")

    page.get_by_role("textbox", name="Search the inputs").fill(group)
    wait_for_text(page.locator(".head"), str(MANY))
    page.get_by_role("checkbox", name="Select all").click()
    dialog = open_dialog(page, "Purge…")
    wait_for_text(dialog, "continues if you close this page")
    page.screenshot(path=tmp_path / "purge.png")
    press(dialog, f"Purge {MANY} invocations")
    wait_for_text(dialog, f"{MANY} of {MANY} done")
    assert {each["id"] for each in shop.json(*of_desk)["invocations"]} == {wanted, *bystanders}

    page.route("**/api/query", lambda route: route.fulfill(status=400, json={"message": "the query took too long"}))
    open_page(page, shop, "invocations?input=order")
    wait_for_text(page, "The inputs were not searched: the query took too long")
    assert not page.locator(".rows, .empty").count()
    page.unroute("**/api/query")

    open_page(page, shop, "invocations?input=")
    wait_for_text(page, "'input' is empty")
    assert not rows_of(page)
    page.keyboard.press("/")
    page.keyboard.insert_text("müller")
    page.get_by_role("option", name="search the inputs").click()
    eventually(lambda: rows_of(page) == {wanted}, "the dialog leads to the search")


@pytest.mark.long
def test_inputs_share_a_column_that_shows_a_match_far_from_their_start(shop: RealNode, page: Any, tmp_path: Path):
    text = f"{'lorem ipsum ' * 100}for (Zoë+co) in Oslo"
    calls = {send(shop, "desk/echo", text), send(shop, "stock/lamp/offer", text)}
    open_page(page, shop, "invocations")
    for call in calls:  # One fails, and one does not.
        wait_for_text(page.locator(f"tr[data-key={call}] td.c-input"), "lorem ipsum")
    page.screenshot(path=tmp_path / "column.png")
    page.get_by_role("textbox", name="Search the inputs").fill("(zoË+CO)")
    marks = page.locator(".rows td.c-input mark")
    eventually(lambda: rows_of(page) == calls and marks.all_text_contents() == ["(Zoë+co)"] * 2, "both are marked")
    is_in_view = "mark => mark.getBoundingClientRect().right <= mark.closest('td').getBoundingClientRect().right"
    assert all(each.evaluate(is_in_view) for each in marks.all())
    page.screenshot(path=tmp_path / "marked.png")
