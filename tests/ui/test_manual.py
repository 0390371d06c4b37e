"""The manual that a node serves to the web UI."""

from __future__ import annotations

import json

import pytest

from holdfast_cluster.admin.ui import manual
from tests.ui.conftest import open_page, wait_for_text

pytestmark = pytest.mark.slow

HARMLESS_TAGS = {
    *("h1", "h2", "h3", "h4", "h5", "p", "ul", "ol", "li", "a", "em", "strong", "code", "pre", "blockquote"),
    *("br", "hr", "table", "thead", "tbody", "tr", "th", "td"),
}


def tags_of(elements):
    return {tag for each in elements if isinstance(each, list) for tag in (each[0], *tags_of(each[2:]))}


def test_every_page_starts_with_its_title_and_has_only_harmless_elements():
    for path in manual.DIRECTORY.rglob("*.md"):
        elements = json.loads(manual.encoded_page(path.stem))
        assert elements[0][0] == "h1", path.name
        assert tags_of(elements) <= HARMLESS_TAGS, path.name


def links_of(elements):
    nested = [each for each in elements if isinstance(each, list)]
    return [href for each in nested for href in (*each[1].values(), *links_of(each[2:]))]


def test_the_contents_list_each_page_under_a_name_of_its_own():
    names = sorted(path.name for path in manual.DIRECTORY.rglob("*.md"))
    assert sorted(links_of(json.loads(manual.encoded_page(manual.CONTENTS)))) == names


def test_only_the_links_to_other_pages_lose_their_folders():
    links = links_of(json.loads(manual.encoded_page("runbook")))
    assert {"glossary.md", "#a-paused-cluster", "../../deploy/README.md#kubernetes"} <= set(links)


def test_a_page_links_to_its_topic_and_the_manual_to_its_sections(shop, page):
    open_page(page, shop, "limits")
    page.get_by_role("link", name="Manual").click()
    page.wait_for_url("**/manual/limits")
    page.get_by_role("link", name="All pages of the manual").click()
    page.get_by_role("link", name="Troubleshooting").click()
    page.get_by_role("link", name="a lost quorum", exact=True).click()
    page.wait_for_url("**/manual/runbook#a-quorum-is-lost")
    page.locator("#manual-a-quorum-is-lost").wait_for()
    assert abs(page.locator("#manual-a-quorum-is-lost").bounding_box()["y"]) < 50
    open_page(page, shop, "manual/..~2Fpyproject")
    wait_for_text(page, "The manual has no such page")
