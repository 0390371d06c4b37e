"""Every page fits a phone and can be used by keyboard alone."""

from __future__ import annotations

import pytest

from tests.ui.conftest import open_page, send, wait_for_status, wait_until_closed

pytestmark = pytest.mark.slow

PHONE = {"width": 390, "height": 800}

# Replaces the content with a copy, which the automatic refresh does not change, and lists its controls.
# Returns an upper bound of the number of tab stops, which include the boxes that scroll.
FREEZE = """() => {
    const main = document.querySelector("main"), copy = main.cloneNode(true);
    main.replaceWith(copy);
    for (const row of copy.querySelectorAll("tbody tr:nth-child(n + 5)")) row.remove();  // More rows only cost time.
    const controls = copy.querySelectorAll("a, button, input, select, textarea, summary, [tabindex]");
    window.unreached = new Set([...controls].filter(one => one.checkVisibility() && !one.disabled));
    copy.addEventListener("focusin", ({ target }) => unreached.delete(target));
    copy.focus();
    const scrolls = one => one.scrollWidth > one.clientWidth || one.scrollHeight > one.clientHeight;
    return unreached.size + [...copy.querySelectorAll("*")].filter(scrolls).length;
}"""


def unnamed_controls(page):
    """Return the roles of the focusable elements for which the browser computes no accessible name."""
    session = page.context.new_cdp_session(page)
    elements = session.send("Accessibility.getFullAXTree")["nodes"]
    session.detach()
    return [
        each["role"]["value"]
        for each in elements
        if any(one["name"] == "focusable" for one in each.get("properties", ()))
        and each["role"]["value"] not in ("main", "generic", "dialog")
        and not each["name"]["value"].strip()
    ]


@pytest.mark.timeout(600)
@pytest.mark.long
def test_every_page_fits_a_phone_and_tab_reaches_its_named_controls(shop, page):
    order = shop.json("sql", "SELECT id FROM sys_invocation WHERE target = 'checkout/place' LIMIT 1")["rows"][0]["id"]
    wait_for_status(shop, send(shop, "desk/echo", 1), "completed")
    job = shop.done("invocations", "restart", "--service", "desk", "--on", "dp_missing", "--yes", "--detach")
    page.set_viewport_size(PHONE)
    open_page(page, shop)
    page.locator("h1").wait_for()
    listed = page.locator("#nav .pages a").evaluate_all("links => links.map(link => link.pathname.slice(4))")
    assert "audit" in listed
    open_page(page, shop, "schedules")
    schedule = page.locator("main td a").first.get_attribute("href").removeprefix("/ui/")
    details = [f"invocations/{order}", f"jobs/{job}", "services/checkout", "objects/stock/samovar", schedule]

    for path in (*listed, *details, "manual/limits"):
        open_page(page, shop, path)
        page.locator("h1").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), path
        tab_stops_max = page.evaluate(FREEZE)
        assert not unnamed_controls(page), path
        for _ in range(tab_stops_max):
            page.keyboard.down("Tab")
        page.keyboard.up("Tab")
        assert not page.evaluate("[...unreached].map(control => control.outerHTML)"), path


def test_the_focus_stays_in_a_row_when_a_refresh_removes_or_reorders_rows(shop, page):
    open_page(page, shop, "manual")
    page.locator("h1").wait_for()
    focused = page.evaluate("""async () => {
        const { h, patch } = await import("/ui/dom.js");
        const list = keys => h("ul", [...keys].map(key => h("li", { key }, h("button", key))));
        const shown = document.body.appendChild(list("abc"));
        shown.querySelector("[data-key=c] button").focus();
        return ["bc", "cb"].map(keys => patch(shown, list(keys)).querySelector(":focus")?.textContent);
    }""")
    assert focused == ["c", "c"]


def test_escape_closes_the_search_and_returns_the_focus(shop, page):
    open_page(page, shop, "manual")
    page.locator("h1").wait_for()
    page.get_by_role("button", name="Go to").press("Enter")
    page.get_by_role("combobox").fill("stock")
    page.keyboard.press("Escape")
    wait_until_closed(page)
    assert page.evaluate("document.activeElement.ariaLabel") == "Go to"
