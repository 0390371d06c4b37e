"""The manual that a node serves to the web UI."""

from __future__ import annotations

import json
import re

from holdfast_cluster.admin.ui import manual
from tests.ui.conftest import open_page, wait_for_text

HARMLESS_TAGS = {
    *("h1", "h2", "h3", "h4", "h5", "p", "ul", "ol", "li", "a", "em", "strong", "code", "pre", "blockquote"),
    *("br", "hr", "table", "thead", "tbody", "tr", "th", "td"),
}


def tags_of(elements):
    return {tag for each in elements if isinstance(each, list) for tag in (each[0], *tags_of(each[2:]))}


def test_every_page_starts_with_its_title_and_has_only_harmless_elements():
    for path in manual.DIRECTORY.glob("*.md"):
        elements = json.loads(manual.encoded_page(path.stem))
        assert elements[0][0] == "h1", path.name
        assert tags_of(elements) <= HARMLESS_TAGS, path.name


def test_the_navigation_links_to_pages_that_exist():
    script = (manual.DIRECTORY.parent / "cluster/holdfast_cluster/admin/ui/static/app.js").read_text()
    topics = re.findall(r'"([\w-]+)"', script.partition("const TOPICS = {")[2].partition("}")[0])
    assert topics
    assert [topic for topic in topics if not (manual.DIRECTORY / f"{topic}.md").exists()] == []


def test_a_page_links_to_its_topic_and_the_manual_to_its_sections(shop, page):
    open_page(page, shop, "limits")
    page.get_by_role("link", name="Manual").click()
    page.get_by_role("heading", name="Changing limits at runtime").wait_for()
    page.get_by_role("link", name="All pages of the manual").click()
    page.get_by_role("link", name="Web UI").click()
    page.get_by_role("link", name="tokens", exact=True).first.click()
    page.wait_for_url("**/manual/security#tokens")
    page.locator("#manual-tokens").wait_for()
    assert abs(page.locator("#manual-tokens").bounding_box()["y"]) < 50
    open_page(page, shop, "manual/..~2Fpyproject")
    wait_for_text(page, "The manual has no such page")
