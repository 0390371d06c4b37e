"""What people see and do in the web UI: a real browser on a real node with real work."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote_plus
from urllib.request import Request, urlopen
from uuid import uuid4

import pytest

from tests.cluster.real_node import RealNode, start_node
from tests.ui.conftest import HOSTILE, open_page, send
from tests.waiting import eventually

STATIC = Path(__file__).parents[2] / "cluster" / "holdfast_cluster" / "ui" / "static"


def see(page: Any, text: str, seconds: float = 15) -> None:
    """It may be cut off, or in a part that is folded up."""
    page.get_by_text(text).first.wait_for(state="attached", timeout=1000 * seconds)


@pytest.mark.parametrize(
    ("path", "texts"),
    [
        ("", ["Needs attention", "invoices/bill", "KeyError: 'vat_id'", "How it goes", "stock/reserve"]),
        ("invocations", ["What it waits for, or how it failed", "paused"]),
        ("invocations?target=checkout", ["checkout/place"]),  # without that they may be too far down
        ("invocations?status=pending", ["waits for"]),
        (f"invocations?target={quote(HOSTILE)}", [HOSTILE, "stock/"]),
        ("invocations?status=failed", ["no teapot left"]),
        ("services", ["checkout", "under way", "Limits", "Deployments", f"note {HOSTILE}"]),
        ("objects", ["stock/samovar", "recount", HOSTILE]),
        ("objects/stock/samovar", ["calls wait, in this order", "stock/samovar/recount"]),
        (f"objects/stock/{quote(HOSTILE, safe='')}", [HOSTILE, "Nobody holds it"]),
        ("schedules", [f"recount {HOSTILE}", "0 7 * * 1-5", "Europe/Berlin"]),
        ("cluster", ["All is well", "node-1", "Partitions"]),
        ("sql", ["What fails most", "no teapot left"]),
        ("nowhere", ["There is no such page"]),
    ],
)
def test_a_page_shows_what_is_there(shop: RealNode, page: Any, path: str, texts: list[str]) -> None:
    open_page(page, shop, path)
    for text in texts:
        see(page, text)


def test_long_names_make_no_page_wider_than_the_window(shop: RealNode, page: Any) -> None:
    key = "k" * 250
    for _ in range(5):
        send(shop, f"stock/{key}/recount")
    failed = send(shop, f"stock/{'m' * 250}/reserve", 5_000)
    page.set_viewport_size({"width": 390, "height": 800})
    for path in ("", "invocations", f"invocations/{failed}", "services", "objects", f"objects/stock/{key}"):
        open_page(page, shop, path)
        page.locator("h1").wait_for()
        see(page, "kkkk" if failed not in path and path != "services" else "stock")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path


def test_an_invocation_tells_its_story(shop: RealNode, page: Any) -> None:
    order = send(shop, "checkout/place", {"customer": "Mei", "city": "Kobe", "items": ["mug of tea"]})
    open_page(page, shop, f"invocations/{order}")
    see(page, "Mei paid 7, arrives in 12 h")
    page.locator(".lane", has_text="/mug of tea/reserve").wait_for()
    assert page.locator(".lane").count() == 6
    step = page.locator(".lane", has_text="charge")
    assert re.fullmatch(r"ui/shop\.py:\d+", step.locator(".line").inner_text())
    step.click()
    step.get_by_text('"Mei paid 7"').wait_for()
    page.locator(".lane", has_text="courier/book").click()
    page.locator(".lane", has_text="offers").wait_for()  # what it called unfolds below it
    see(page, "What it called")
    see(page, "packs mug of tea")
    page.get_by_role("link", name="customer=Mei").click()
    page.wait_for_url("**/ui/invocations?target=customer%3DMei")
    page.locator(".rows tbody tr", has_text="checkout/place").wait_for()
    assert page.locator(".rows tbody tr").count() == 1


def test_the_list_is_sorted_by_what_its_heads_say(shop: RealNode, page: Any) -> None:
    open_page(page, shop, "invocations")
    page.get_by_role("button", name="Tries").click()
    eventually(lambda: page.url.endswith("?sort=-tries"), "the order is part of the address")
    page.locator("th[aria-sort=descending]", has_text="Tries").wait_for()

    def tries() -> list[int]:
        return [int(text or 1) for text in page.locator(".rows tbody .c-tries").all_inner_texts()]

    eventually(lambda: max(tries()[1:]) > 1 and tries() == sorted(tries(), reverse=True), "those with most tries first")


def test_a_paused_one_says_why_and_goes_on_when_it_is_told_to(shop: RealNode, page: Any) -> None:
    bill = send(shop, "invoices/bill", {"name": HOSTILE})
    open_page(page, shop, f"invocations/{bill}")
    see(page, "It is paused, because attempt 3 failed")
    see(page, "return f\"VAT {customer['vat_id']}\"")
    see(page, HOSTILE)
    page.get_by_role("button", name="Resume").click()
    see(page, "Resume: done")
    page.get_by_role("button", name="Kill…").click()
    see(page, "no code runs")
    page.locator("dialog").get_by_role("button", name="Kill").click()
    see(page, "killed")
    page.get_by_role("button", name="Purge…").click()
    page.locator("dialog").get_by_role("button", name="Purge").click()
    page.wait_for_url("**/ui/invocations")
    assert shop.cli("invocations", "describe", bill).code == 3


def test_a_schedule_is_run_and_paused(shop: RealNode, page: Any) -> None:
    open_page(page, shop, "schedules")
    page.get_by_role("button", name="Run now").click()
    see(page, "begins")
    page.locator("tbody a[href*=invocations]").first.wait_for()
    page.get_by_role("button", name="Pause").click()
    page.get_by_role("button", name="Resume").click()
    page.get_by_role("button", name="Pause").wait_for()


def test_many_are_steered_at_once_after_a_preview(shop: RealNode, page: Any) -> None:
    asleep = [send(shop, f"refund/bulk-{number}/run", 1) for number in range(3)]
    open_page(page, shop, "invocations?target=refund/bulk-")
    boxes = page.locator("tbody input[type=checkbox]")
    eventually(lambda: boxes.count() == 3, "three rows")
    page.get_by_role("checkbox", name="Select all").check()
    page.get_by_role("button", name="Cancel…").click()
    page.locator("dialog").get_by_text("refund/run").wait_for()
    page.get_by_role("button", name="Cancel 3 invocations").click()
    for each in asleep:
        eventually(lambda: "409" in shop.done("invocations", "describe", each), "it is cancelled")  # noqa: B023


def test_a_handler_is_tried_by_a_form_and_restarted_from_a_step(shop: RealNode, page: Any) -> None:
    open_page(page, shop, "services/checkout/place")
    page.get_by_label("customer").fill("Noor")
    page.get_by_label("city").fill("Lyon")
    page.locator(".item input").fill("kettle")
    page.get_by_role("button", name="Call", exact=True).click()
    see(page, "Noor paid 7, arrives in 12 h")
    page.get_by_role("link", name="See how it went").click()
    lane = page.locator(".lane", has_text="charge")
    lane.click()
    lane.get_by_role("button", name="Restart from here…").click()
    before = page.url
    page.locator("dialog").get_by_role("button", name="Restart").click()
    page.wait_for_url(lambda url: url != before)
    see(page, "by an operator")
    see(page, "Noor paid 7, arrives in 12 h")
    journal = shop.json("invocations", "describe", page.url.rpartition("/")[2])["journal"]
    appended = [entry["appended_at_ms"] for entry in journal]
    step = next(number for number, entry in enumerate(journal) if entry["name"] == "charge")
    assert len(set(appended[:step])) == 1, "what came before was kept"
    assert appended[step + 1] > appended[0], "the step itself has run again"


def test_state_is_edited_after_a_look_at_the_difference(shop: RealNode, page: Any) -> None:
    send(shop, "stock/spoon/reserve", 1)
    eventually(lambda: shop.done("state", "get", "stock", "spoon"), "it has state")
    open_page(page, shop, "objects/stock/spoon")
    box = page.get_by_label("State as JSON")
    box.fill('{"left": 5, "note": "<b>new</b>"}')
    page.locator(".diff").get_by_text("999").wait_for()
    page.get_by_role("button", name="Change 2 values…").click()
    page.get_by_role("button", name="Change left, note").click()
    page.get_by_text("Changed", exact=True).wait_for()
    assert json.loads(shop.done("call", "stock/spoon/left")) == 5
    box.fill('{"left": 6}')
    send(shop, "stock/spoon/reserve", 1)
    see(page, "A handler has changed the state since you began")
    assert page.get_by_role("button", name="Change").first.is_disabled()


def test_a_key_in_a_scope_is_an_object_of_its_own(shop: RealNode, page: Any) -> None:
    for scope, left in (None, "7"), ("acme", "8"):
        edit = {"object_key": "fork", "scope": scope, "new_state": {"left": left}}
        headers = {"content-type": "application/json"}
        urlopen(Request(f"http://127.0.0.1:{shop.admin}/services/stock/state", json.dumps(edit).encode(), headers))
    open_page(page, shop, "objects")
    for name, left in ("stock/fork", 7), ("stock/fork in acme", 8):
        page.get_by_role("link", name=name, exact=True).click()
        page.get_by_role("heading", name=name, exact=True).wait_for()
        assert json.loads(page.get_by_label("State as JSON").input_value()) == {"left": left}
        see(page, "Nobody holds it")
        page.go_back()


def test_only_rows_where_somebody_looks_are_asked_for(shop: RealNode, page: Any) -> None:
    """Far down in a long list each page takes the node long."""
    held: list[tuple[Any, int]] = []

    def rows(route: Any, first: int) -> None:
        same = {"target": "shop/pay", "target_service_name": "shop", "target_handler_name": "pay", "attempt": 1}
        same |= {"status": "completed", "completion_result": "success", "created_at": "2026-01-01T00:00:00.000Z"}
        route.fulfill(json={"rows": [same | {"id": f"inv_{number:09}"} for number in range(first, first + 100)]})

    def query(route: Any) -> None:
        asked = unquote_plus(route.request.url)
        if "/count?" in asked:
            count = 0 if "created_at >" in asked else 200_000
            route.fulfill(json={"rows": [{"status": "completed", "completion_result": "success", "n": count}]})
        elif first := int(asked.partition("&offset=")[2].partition("&")[0]):
            held.append((route, first))
        else:
            rows(route, 0)

    page.route(re.compile(r"/ui/api/invocations(/count)?\?"), query)
    open_page(page, shop, "invocations")
    see(page, "00000009")
    for place in range(1, 41):
        page.evaluate(f"scrollTo(0, {place * 100_000})")
        page.wait_for_timeout(20)
    assert 0 < len(held) < 10

    def is_there() -> bool:
        while held:
            rows(*held.pop())
        page.wait_for_timeout(20)
        return bool(page.locator(".rows tbody tr:not(.space):not(.blank)").count() > 20)

    eventually(is_there, "the rows where it came to rest")


def open_list(page: Any, shop: RealNode, key: str, count: int) -> list[str]:
    """Of so many new invocations, and no longer live. Their ids in the list's order, the newest first."""
    sent = [send(shop, f"stock/{key}/reserve", 1) for _ in range(count)]
    eventually(
        lambda: shop.json("invocations", "describe", sent[-1])["invocation"]["status"].lower() == "completed", "all ran"
    )
    ordered = f"SELECT id FROM sys_invocation WHERE target_service_key = '{key}' ORDER BY created_at DESC, id"
    ids = [row["id"] for row in shop.json("sql", ordered)["rows"]]
    assert sorted(ids) == sorted(sent)
    open_page(page, shop, f"invocations?target=stock/{key}")
    page.get_by_label("Live", exact=True).uncheck()
    return ids


def drawn(page: Any) -> list[str]:
    return list(page.evaluate("[...document.querySelectorAll('.rows tr[data-key^=inv_]')].map(row => row.dataset.key)"))


def scroll_to(page: Any, row: int) -> None:
    page.evaluate("row => scrollBy(0, document.querySelector('.rows').getBoundingClientRect().top + 36 * row)", row)


def read_on(page: Any) -> list[str]:
    """The rows that are drawn. Scrolls on once the window is full of them: who passes blank rows sees nothing."""
    script = """() => {
        const rows = [...document.querySelectorAll(".rows tr[data-key^=inv_]")];
        const end = Math.min(innerHeight, document.querySelector(".rows").getBoundingClientRect().bottom - 1);
        if (!document.querySelector(".rows .blank") && rows.at(-1).getBoundingClientRect().bottom >= end)
            scrollBy(0, 800);
        return rows.map(row => row.dataset.key);
    }"""
    return list(page.evaluate(script))


def hold_changes(page: Any) -> Callable[[], None]:
    """The page hears of no change, and so does not refresh, until the function that is returned tells it of one."""
    held: list[Any] = []
    page.route("**/ui/api/changes*", lambda route: held.append(route))

    def tell() -> None:
        page.evaluate("0")  # routes are handled only during a call
        while held:
            held.pop().fulfill(json={"mark": uuid4().hex})

    return tell


def test_who_scrolls_sees_each_invocation_once(shop: RealNode, page: Any) -> None:
    """Page by page, while the first ones are purged and others begin."""
    ids = open_list(page, shop, "scrolled", 330)
    asked: list[str] = []
    page.on("request", lambda one: asked.append(unquote_plus(one.url)))
    seen = set(read_on(page))
    assert len(seen) > 20
    shop.done("invocations", "purge", *ids[:5])
    send(shop, "stock/scrolled/reserve", 1)
    while missing := [place for place, one in enumerate(ids) if one not in seen]:
        seen |= eventually(lambda: set(read_on(page)) - seen, f"the rows {missing}")  # noqa: B023
    assert seen == set(ids)
    assert any(" OR id > " in one for one in asked)


def test_no_rows_fall_between_two_pages_that_are_reached_at_once(shop: RealNode, page: Any) -> None:
    """Where the first begins is known from before a purge; to count up to the second would skip as many as went."""
    hold_changes(page)
    ids = open_list(page, shop, "seam", 230)
    shop.done("invocations", "purge", *ids[:5])
    scroll_to(page, 185)
    rows = eventually(lambda: {ids[195], ids[210]} <= set(now := drawn(page)) and now, "rows of both pages")
    first = ids.index(rows[0])
    assert rows == ids[first : first + len(rows)]


def test_the_oldest_are_reached_when_a_purge_leaves_a_count_of_whole_pages(shop: RealNode, page: Any) -> None:
    tell = hold_changes(page)
    ids = open_list(page, shop, "whole", 205)
    scroll_to(page, 120)
    eventually(lambda: ids[130] in drawn(page), "the second page")
    shop.done("invocations", "purge", *ids[:5])
    send(shop, "stock/whole/reserve", 1)

    def has_counted() -> bool:
        tell()
        return bool(page.get_by_role("button", name="1 new").count())

    eventually(has_counted, "it has counted again", 60)
    scroll_to(page, 205)
    eventually(lambda: ids[-1] in drawn(page), "the oldest")


def test_a_slow_refresh_leaves_no_blank_rows_where_one_has_scrolled_meanwhile(shop: RealNode, page: Any) -> None:
    tell = hold_changes(page)
    ids = open_list(page, shop, "overtaken", 160)
    held: list[Any] = []

    def query(route: Any) -> None:
        if held or "/count?" in route.request.url:
            route.continue_()
        else:
            held.append(route)

    def refreshes() -> bool:
        tell()
        return bool(held)

    page.route(re.compile(r"/ui/api/invocations(/count)?\?"), query)
    eventually(refreshes, "it asks for the first page again", 60)
    scroll_to(page, 120)
    eventually(lambda: ids[130] in drawn(page), "the second page")
    with page.expect_request(lambda one: " OR id > " in unquote_plus(one.url)):  # sooner than the next refresh
        held[0].continue_()
    eventually(lambda: ids[130] in drawn(page), "the second page again")


def test_anything_with_a_name_is_found(shop: RealNode, page: Any) -> None:
    open_page(page, shop)
    see(page, "Needs attention")
    page.keyboard.press("/")
    page.get_by_role("combobox").fill("samovar")
    page.get_by_role("option", name="stock/samovar").first.wait_for()
    page.get_by_role("option", name="stock/samovar").first.click()
    page.wait_for_url("**/ui/objects/stock/samovar")


def test_a_journal_of_ten_thousand_entries_opens_at_once(shop: RealNode, page: Any) -> None:
    long = shop.done("send", "stock/beans/tally", "10000")
    eventually(lambda: shop.json("invocations", "describe", long) and True, "it is there")
    shop.done("invocations", "attach", long)
    open_page(page, shop, f"invocations/{long}")
    see(page, "more entries", 10)
    assert page.locator(".lane").count() <= 400
    page.get_by_role("button", name="Show some of them").click()
    eventually(lambda: page.locator(".lane").count() > 400, "more of them")


@pytest.mark.slow
def test_a_page_that_loses_its_node_keeps_what_it_knew_and_goes_on_after(browser: Any, tmp_path: Path) -> None:
    node = start_node(tmp_path, "--set", "log.public_logs=0")
    ports = ["--set", f"listen.http_port={node.http}", "--set", f"listen.grpc_port={node.grpc}"]
    page = browser.new_page()
    try:
        open_page(page, node, "cluster")
        see(page, "All is well")
        node.process.kill()
        see(page, "The node does not answer. This is what was known")
        see(page, "node-1")
        node = start_node(tmp_path, "--set", "log.public_logs=0", *ports, "--set", f"listen.admin_port={node.admin}")
        page.get_by_text("This is what was known").first.wait_for(state="detached", timeout=20_000)
    finally:
        page.close()
        node.process.stop()


def test_scripts_never_interpret_strings_as_html_or_code() -> None:
    for source in STATIC.glob("*.js"):
        text = source.read_text()
        assert not re.search(r"innerHTML|outerHTML|insertAdjacent|document\.write|eval\(|new Function", text), (
            source.name
        )
