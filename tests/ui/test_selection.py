"""The list of invocations selects what the command line does; see tests/cluster/selection."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest

from tests.cluster.selection.site import FILTERS, parameters_of, populate, running_site, selected_by
from tests.shared_nodes import shared
from tests.ui.conftest import open_page

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site():
    with running_site() as running:
        yield shared(running, running.node.address)


@pytest.mark.discards_work
def test_the_list_shows_what_the_command_line_selects(site, page):
    labels = populate(site)
    page.set_viewport_size({"width": 1440, "height": 2400})
    for query in FILTERS:
        open_page(page, site.node, f"invocations?{urlencode(parameters_of(site, query))}")
        page.locator(".rows, .empty strong:text('No matching invocations')").wait_for()
        shown = page.evaluate("[...document.querySelectorAll('.rows tr[data-key^=inv_]')].map(row => row.dataset.key)")
        assert set(shown) == selected_by(labels, query), query


@pytest.mark.parametrize(("query", "message"), [("key=", "'key' is empty"), ("kye=ada", "no filter 'kye'")])
def test_an_empty_or_unknown_filter_shows_an_error_and_no_list(site, page, query, message):
    open_page(page, site.node, f"invocations?service=cart&{query}")
    page.get_by_text(message).wait_for()
    assert not page.locator(".rows").count()
