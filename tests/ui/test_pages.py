"""The pages of the web UI, in a real browser against a real node."""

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

from benchmarks.harness.processes import PORTS_PER_NODE, free_ports
from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_proto import admin_pb2 as pb
from tests.cluster.real_node import RealNode, start_node
from tests.ui.conftest import open_dialog, open_page, open_trouble, press, send, wait_for_text, wait_until_closed
from tests.ui.hostile import HOSTILE
from tests.waiting import eventually

pytestmark = pytest.mark.slow

STATIC = Path(__file__).parents[2] / "cluster" / "holdfast_cluster" / "admin" / "ui" / "static"


@pytest.mark.parametrize(
    ("path", "texts"),
    [
        ("", ["Needs attention", "invoices/bill", "KeyError: 'vat_id'"]),
        ("invocations", ["Waiting for, or failure", "paused"]),
        ("invocations?target=checkout", ["checkout/place"]),  # Unfiltered, they may be off screen.
        ("invocations?status=pending", ["waits for"]),
        (f"invocations?target={quote(HOSTILE)}", [HOSTILE, "stock/"]),
        ("invocations?status=failed", ["no teapot left"]),
        ("services", ["checkout", "in progress"]),
        ("deployments", ["Endpoints", "to finish", f"note {HOSTILE}"]),
        ("limits", ["Declared in code", "checkout/place"]),
        ("sources", ["There are no sources"]),
        ("backup", ["This cluster has no backup"]),
        ("objects", ["stock/samovar", "recount", HOSTILE]),
        ("objects/stock/samovar", ["calls wait, in this order", "stock/samovar/recount"]),
        (f"objects/stock/{quote(HOSTILE, safe='')}", [HOSTILE, "Not locked"]),
        ("schedules", [f"recount {HOSTILE}", "0 7 * * 1-5", "Europe/Berlin"]),
        ("cluster", ["Healthy", "node-1", "Partitions"]),
        ("sql", ["Most frequent failures", "no teapot left"]),
        ("nowhere", ["Page not found"]),
    ],
)
def test_each_page_shows_its_content(shop: RealNode, page: Any, path: str, texts: list[str]) -> None:
    open_page(page, shop, path)
    for text in texts:
        wait_for_text(page, text)


@pytest.mark.long
def test_the_home_page_lists_the_handlers_that_have_recently_completed_calls(shop: RealNode, page: Any) -> None:
    # The page shows the last 15 minutes, and the shared shop may be older. The busiest handlers are listed.
    for _ in range(20):
        send(shop, "stock/whisk/reserve", 1)
    open_page(page, shop)
    wait_for_text(page.locator("section", has=page.get_by_role("heading", name="Activity")), "stock/reserve")


@pytest.mark.discards_work
@pytest.mark.long
def test_long_names_make_no_page_wider_than_the_window(shop: RealNode, page: Any) -> None:
    key = "k" * 250
    for _ in range(5):
        send(shop, f"stock/{key}/recount")
    failed = send(shop, f"stock/{'m' * 250}/reserve", 5_000)
    page.set_viewport_size({"width": 390, "height": 800})
    for path in ("", "invocations", f"invocations/{failed}", "services", "objects", f"objects/stock/{key}"):
        open_page(page, shop, path)
        page.locator("h1").wait_for()
        wait_for_text(page, "kkkk" if failed not in path and path != "services" else "stock")
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path


def test_the_invocation_page_shows_steps_calls_logs_and_attributes(shop: RealNode, page: Any) -> None:
    order = send(shop, "checkout/place", {"customer": "Mei", "city": "Kobe", "items": ["mug of tea"]})
    open_page(page, shop, f"invocations/{order}")
    wait_for_text(page, "Mei paid 7, arrives in 12 h")
    page.locator(".lane", has_text="/mug of tea/reserve").wait_for()
    assert page.locator(".lane").count() == 6
    step = page.locator(".lane", has_text="charge")
    assert re.fullmatch(r"ui/shop\.py:\d+", step.locator(".line").inner_text())
    step.click()
    step.get_by_text('"Mei paid 7"').wait_for()
    page.locator(".lane", has_text="courier/book").click()
    page.locator(".lane", has_text="offers").wait_for()  # The callee's lanes expand below the call.
    wait_for_text(page, "Calls")
    wait_for_text(page, "packs mug of tea")
    page.get_by_role("link", name="customer=Mei").click()
    page.wait_for_url("**/ui/invocations?target=customer%3DMei")
    page.locator(".rows tbody tr", has_text="checkout/place").wait_for()
    assert page.locator(".rows tbody tr").count() == 1


@pytest.mark.long
def test_a_column_header_sorts_the_list(shop: RealNode, page: Any) -> None:
    open_page(page, shop, "invocations")
    page.get_by_role("button", name="Attempts").click()
    eventually(lambda: page.url.endswith("?sort=-tries"), "the order is part of the address")
    page.locator("th[aria-sort=descending]", has_text="Attempts").wait_for()

    def tries() -> list[int]:
        return [int(text or 1) for text in page.locator(".rows tbody .c-tries").all_inner_texts()]

    eventually(lambda: max(tries()[1:]) > 1 and tries() == sorted(tries(), reverse=True), "those with most tries first")


@pytest.mark.long
def test_the_invocation_page_names_the_calling_service(shop: RealNode, page: Any) -> None:
    order = send(shop, "checkout/place", {"customer": "Ida", "city": "Oslo", "items": []})
    statement = f"SELECT id FROM sys_invocation WHERE invoked_by_id = '{order}'"
    callee = eventually(lambda: re.search(r"inv_\w+", shop.done("sql", statement)), "it has made a call")
    open_page(page, shop, f"invocations/{callee[0]}")
    page.locator("dt:text-is('Caller') + dd", has_text="checkout").wait_for()


def test_a_paused_invocation_shows_its_cause_and_can_be_resumed_killed_and_purged(shop: RealNode, page: Any) -> None:
    bill = send(shop, "invoices/bill", {"name": HOSTILE})
    open_page(page, shop, f"invocations/{bill}")
    wait_for_text(page, "It is paused, because attempt 2 failed")
    wait_for_text(page, "return f\"VAT {customer['vat_id']}\"")
    wait_for_text(page, HOSTILE)
    dialog = open_dialog(page, "Resume…")
    press(dialog, "Resume")
    wait_for_text(dialog, "KeyError: 'vat_id'")
    press(dialog, "Close")
    page.get_by_role("button", name="Kill…").click()
    wait_for_text(page, "no code runs")
    page.locator("dialog").get_by_role("button", name="Kill").click()
    wait_for_text(page, "killed")
    page.get_by_role("button", name="Purge…").click()
    page.locator("dialog").get_by_role("button", name="Purge").click()
    page.wait_for_url("**/ui/invocations")
    assert shop.cli("invocations", "describe", bill).code == 3


@pytest.mark.long
def test_a_bulk_action_runs_after_a_preview(shop: RealNode, page: Any) -> None:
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


@pytest.mark.long
def test_a_handler_is_called_from_a_form_and_restarted_from_a_step(shop: RealNode, page: Any) -> None:
    open_page(page, shop, "services/checkout/place")
    page.get_by_label("customer").fill("Noor")
    page.get_by_label("city").fill("Lyon")
    page.locator(".item input").fill("kettle")
    page.get_by_role("button", name="Call", exact=True).click()
    wait_for_text(page, "Noor paid 7, arrives in 12 h")
    page.get_by_role("link", name="View invocation").click()
    lane = page.locator(".lane", has_text="charge")
    lane.click()
    lane.get_by_role("button", name="Restart from here…").click()
    before = page.url
    page.locator("dialog").get_by_role("button", name="Restart").click()
    page.wait_for_url(lambda url: url != before)
    wait_for_text(page, "by an operator")
    wait_for_text(page, "Noor paid 7, arrives in 12 h")
    journal = shop.json("invocations", "describe", page.url.rpartition("/")[2])["journal"]
    appended = [entry["appended_at_ms"] for entry in journal]
    step = next(number for number, entry in enumerate(journal) if entry["name"] == "charge")
    assert len(set(appended[:step])) == 1, "what came before was kept"
    assert appended[step + 1] > appended[0], "the step itself has run again"


def test_a_failed_invocation_is_reset_after_a_preview_and_links_to_its_earlier_run(shop: RealNode, page: Any) -> None:
    failed = shop.cli("call", "desk/echo", "--json", "--", "-7").json["invocation_id"]
    open_page(page, shop, f"invocations/{failed}")
    page.get_by_role("button", name="Reset…").click()
    wait_for_text(page, "no step runs again")
    page.locator("dialog").get_by_role("button", name="Reset", exact=True).click()
    page.get_by_role("link", name="the run before").click()
    wait_for_text(page, "Earlier run of")
    assert not page.get_by_role("button", name="Reset…").count()


@pytest.mark.long
def test_state_is_edited_after_a_preview_of_the_difference(shop: RealNode, page: Any) -> None:
    send(shop, "stock/spoon/reserve", 1)
    eventually(lambda: shop.done("state", "get", "stock", "spoon"), "it has state")
    open_page(page, shop, "objects/stock/spoon")
    box = page.get_by_label("State as JSON")
    box.fill('{"left": 5, "note": "<b>new</b>"}')
    page.locator(".diff").get_by_text("999").wait_for()
    page.get_by_role("button", name="Change 2 values…").click()
    page.get_by_role("button", name="Change 2 values", exact=True).click()
    wait_until_closed(page)
    page.reload()
    assert json.loads(shop.done("call", "stock/spoon/left")) == 5
    box.fill('{"left": 6}')
    send(shop, "stock/spoon/reserve", 1)
    wait_for_text(page, "A handler has changed the state since you started editing")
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
        wait_for_text(page, "Not locked")
        page.go_back()


def test_only_visible_rows_are_requested(shop: RealNode, page: Any) -> None:
    """Each page far down a long list is expensive for the node."""
    held: list[tuple[Any, int]] = []

    def rows(route: Any, first: int) -> None:
        same = {"target": "shop/pay", "target_service_name": "shop", "target_handler_name": "pay", "attempt": 1}
        same |= {"status": "completed", "completion_result": "success", "created_at": "2026-01-01T00:00:00.000Z"}
        route.fulfill(json={"rows": [same | {"id": f"inv_{number:09}"} for number in range(first, first + 100)]})

    def query(route: Any) -> None:
        requested = unquote_plus(route.request.url)
        if "/count?" in requested:
            count = 0 if "created_at >" in requested else 200_000
            route.fulfill(json={"rows": [{"status": "completed", "completion_result": "success", "n": count}]})
        elif first := int(requested.partition("&offset=")[2].partition("&")[0]):
            held.append((route, first))
        else:
            rows(route, 0)

    page.route(re.compile(r"/ui/api/invocations(/count)?\?"), query)
    open_page(page, shop, "invocations")
    wait_for_text(page, "00000009")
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
    """Create ``count`` invocations, open their list with live updates off, and return their ids, newest first."""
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


def rendered_ids(page: Any) -> list[str]:
    return list(page.evaluate("[...document.querySelectorAll('.rows tr[data-key^=inv_]')].map(row => row.dataset.key)"))


def scroll_to(page: Any, row: int) -> None:
    page.evaluate("row => scrollBy(0, document.querySelector('.rows').getBoundingClientRect().top + 36 * row)", row)


def read_and_scroll(page: Any) -> list[str]:
    """Return the rendered rows, and scroll down once they fill the window, so that no row is passed while blank."""
    script = """() => {
        const rows = [...document.querySelectorAll(".rows tr[data-key^=inv_]")];
        const end = Math.min(innerHeight, document.querySelector(".rows").getBoundingClientRect().bottom - 1);
        if (!document.querySelector(".rows .blank") && rows.at(-1).getBoundingClientRect().bottom >= end)
            scrollBy(0, 800);
        return rows.map(row => row.dataset.key);
    }"""
    return list(page.evaluate(script))


def hold_changes(page: Any) -> Callable[[], None]:
    """Withhold change notifications from the page, and return a function that delivers one."""
    held: list[Any] = []
    page.route("**/ui/api/changes*", lambda route: held.append(route))

    def notify() -> None:
        page.evaluate("0")  # routes are handled only during a call
        while held:
            held.pop().fulfill(json={"mark": uuid4().hex})

    return notify


@pytest.mark.long
def test_scrolling_shows_every_invocation(shop: RealNode, page: Any) -> None:
    """No row is skipped although the first rows are purged and new invocations start."""
    ids = open_list(page, shop, "scrolled", 330)
    requested: list[str] = []
    page.on("request", lambda one: requested.append(unquote_plus(one.url)))
    seen = set(read_and_scroll(page))
    assert len(seen) > 20
    shop.done("invocations", "purge", *ids[:5])
    send(shop, "stock/scrolled/reserve", 1)
    while missing := [place for place, one in enumerate(ids) if one not in seen]:
        seen |= eventually(lambda: set(read_and_scroll(page)) - seen, f"the rows {missing}")  # noqa: B023
    assert seen == set(ids)
    assert any(" OR id > " in one for one in requested)


@pytest.mark.long
def test_no_rows_fall_between_two_pages_that_are_reached_at_once(shop: RealNode, page: Any) -> None:
    """The first page's start is known from before a purge; an offset for the second would skip as many rows as went."""
    hold_changes(page)
    ids = open_list(page, shop, "seam", 230)
    shop.done("invocations", "purge", *ids[:5])
    scroll_to(page, 185)
    rows = eventually(lambda: {ids[195], ids[210]} <= set(now := rendered_ids(page)) and now, "rows of both pages")
    first = ids.index(rows[0])
    assert rows == ids[first : first + len(rows)]


@pytest.mark.long
def test_the_oldest_are_reached_when_a_purge_leaves_a_count_of_whole_pages(shop: RealNode, page: Any) -> None:
    notify = hold_changes(page)
    ids = open_list(page, shop, "whole", 205)
    scroll_to(page, 120)
    eventually(lambda: ids[130] in rendered_ids(page), "the second page")
    shop.done("invocations", "purge", *ids[:5])
    send(shop, "stock/whole/reserve", 1)

    def has_counted() -> bool:
        notify()
        return bool(page.get_by_role("button", name="1 new").count())

    eventually(has_counted, "it has counted again", 60)
    scroll_to(page, 205)
    eventually(lambda: ids[-1] in rendered_ids(page), "the oldest")


@pytest.mark.long
def test_a_slow_refresh_leaves_no_blank_rows_where_one_has_scrolled_meanwhile(shop: RealNode, page: Any) -> None:
    notify = hold_changes(page)
    ids = open_list(page, shop, "overtaken", 160)
    held: list[Any] = []

    def query(route: Any) -> None:
        if held or "/count?" in route.request.url:
            route.continue_()
        else:
            held.append(route)

    def refreshes() -> bool:
        notify()
        return bool(held)

    page.route(re.compile(r"/ui/api/invocations(/count)?\?"), query)
    eventually(refreshes, "it asks for the first page again", 60)
    scroll_to(page, 120)
    eventually(lambda: ids[130] in rendered_ids(page), "the second page")
    with page.expect_request(lambda one: " OR id > " in unquote_plus(one.url)):  # sooner than the next refresh
        held[0].continue_()
    eventually(lambda: ids[130] in rendered_ids(page), "the second page again")


@pytest.mark.long
def test_home_shows_the_line_that_strands_invocations(shop: RealNode, page: Any) -> None:
    reason = 'in version 42: recorded: run "charge" (orders.py:12, in fulfil) now: run "bill" (orders.py:12, in fulfil)'
    trouble = pb.Trouble(kind=pb.Trouble.STRANDED, service="orders", handler="fulfil", invocations=2, reason=reason)
    trouble.address, trouble.deployment_id = "worker://41", "dp_41"
    page.route("**/ui/api/troubles*", lambda route: route.fulfill(json={"troubles": [document_of(describe(trouble))]}))
    open_page(page, shop)
    wait_for_text(open_trouble(page, "orders/fulfil on version 41"), reason)
    assert "deployment=dp_41" in page.get_by_role("link", name="Show the calls").get_attribute("href")


@pytest.mark.long
def test_the_search_dialog_finds_an_object(shop: RealNode, page: Any) -> None:
    open_page(page, shop)
    wait_for_text(page, "Needs attention")
    page.keyboard.press("/")
    page.get_by_role("combobox").fill("samovar")
    page.get_by_role("option", name="stock/samovar").first.wait_for()
    page.get_by_role("option", name="stock/samovar").first.click()
    page.wait_for_url("**/ui/objects/stock/samovar")


@pytest.mark.long
def test_a_journal_of_ten_thousand_entries_opens_with_its_first_part(shop: RealNode, page: Any) -> None:
    long = shop.done("send", "stock/beans/tally", "10000")
    eventually(lambda: shop.json("invocations", "describe", long) and True, "it is there")
    shop.done("invocations", "attach", long)
    open_page(page, shop, f"invocations/{long}")
    wait_for_text(page, "more entries", 40)
    assert page.locator(".lane").count() <= 400
    page.get_by_role("button", name="Load more").click()
    eventually(lambda: page.locator(".lane").count() > 400, "more of them")
    page.locator(".journal summary").click()
    page.locator(".journal tbody tr").first.wait_for()


def test_a_page_shows_stale_data_while_its_node_is_down_and_then_recovers(browser: Any, tmp_path: Path) -> None:
    options = ("--set", "log.public_logs=0", "--port-base", str(free_ports(PORTS_PER_NODE)))
    node = start_node(tmp_path, *options)
    page = browser.new_page()
    try:
        open_page(page, node, "cluster")
        wait_for_text(page, "Healthy")
        node.process.kill()
        wait_for_text(page, "The node is not responding. Showing data from")
        wait_for_text(page, "node-1")
        node = start_node(tmp_path, *options)
        page.get_by_text("Showing data from").first.wait_for(state="detached", timeout=20_000)
    finally:
        page.close()
        node.process.stop()


def test_scripts_never_interpret_strings_as_html_or_code() -> None:
    for source in STATIC.glob("*.js"):
        text = source.read_text()
        assert not re.search(r"innerHTML|outerHTML|insertAdjacent|document\.write|eval\(|new Function", text), (
            source.name
        )
