"""What the pages say while partitions have no leader. The browser's requests are intercepted to simulate that."""

from __future__ import annotations

import pytest

from tests.ui.conftest import open_page, wait_for_text

pytestmark = pytest.mark.slow


@pytest.fixture
def leaderless(page):
    def without_leaders(route):
        health = route.fetch().json()
        route.fulfill(json=health | {"partitions": [each | {"leader": ""} for each in health["partitions"]]})

    page.route("**/api/cluster-health", without_leaders)
    yield page
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.long
def test_home_does_not_wait_for_the_deployments(node, leaderless):
    requested = []
    leaderless.route("**/api/deployments*", lambda route: requested.append(route))
    open_page(leaderless, node)
    wait_for_text(leaderless, "Needs attention")
    assert not requested


@pytest.mark.long
def test_an_outage_counts_as_one_problem(node, page):
    lost = {"name": "node-2", "alive": False, "state": "active", "fabric_address": "127.0.0.1:1"}
    troubles = [{"kind": kind} for kind in ("no_leader", "no_coordinator", "node_down")]
    found = {"troubles": troubles, "cluster": {"nodes": [lost], "partitions": [{"leader": ""}]}}
    open_page(page, node)
    assert page.evaluate("async found => (await import('/ui/attention.js')).problems(found).length", found) == 1


@pytest.mark.parametrize(("name", "requests"), [("invocations", "/api/invocations"), ("objects", "/api/query")])
@pytest.mark.long
def test_a_list_that_lacks_partitions_does_not_claim_to_be_empty(node, page, name, requests):
    headers = {"x-holdfast-missing-partitions": "0"}
    page.route(lambda url: requests in url, lambda route: route.fulfill(json={"rows": []}, headers=headers))
    open_page(page, node, name)
    wait_for_text(page, "Results are incomplete")
    assert not page.locator("main .empty").count()
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.long
def test_a_page_that_waits_or_fails_names_the_cause(node, leaderless):
    held = []
    leaderless.route("**/api/query", lambda route: None)
    leaderless.route("**/api/audit*", lambda route: held.append(route))
    with leaderless.expect_request("**/api/audit*"):
        open_page(leaderless, node, "audit")
    wait_for_text(leaderless.locator("nav"), "Partitions without a leader")
    wait_for_text(leaderless.locator("main"), "Some partitions have no leader")
    held[0].abort()
    wait_for_text(leaderless.locator("main strong"), "Some partitions have no leader")
