"""Home leads to the cause of large or stuck work in at most three clicks, and the repair there works."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from benchmarks.harness.cluster import serving
from tests.cluster.real_node import RealNode
from tests.durations import short_and_long
from tests.shared_nodes import shared
from tests.ui.conftest import open_dialog, open_page, open_trouble, press, send, wait_for_status, wait_for_text
from tests.ui.hostile import HOSTILE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node() -> Iterator[RealNode]:
    """One of three nodes, each of which has only some of the partitions."""
    settings = ("node.partitions=3", "cluster.replication=1", "log.public_logs=0", "invoker.stuck_after=1s")
    with (
        TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name,
        serving("tests.ui.stuck_app", Path(name), settings=settings) as (cluster, _),
    ):
        port = cluster.ports[-1]
        yield shared(RealNode(Path(name), cluster.nodes[-1], port, port + 1, port + 2), cluster.grpc[0])


def on_home(page: Any, node: RealNode, text: str) -> Any:
    open_page(page, node)
    return open_trouble(page, text)


def assert_fits_a_phone(page: Any) -> None:
    size = page.viewport_size
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    page.set_viewport_size(size)


def assert_succeeds(node: RealNode, invocation_id: str) -> None:
    assert not wait_for_status(node, invocation_id, "completed")["invocation"]["failed"]


@short_and_long("rows", 150, 1_000)
@pytest.mark.long
def test_a_failing_child_among_many(node: RealNode, page: Any, tmp_path: Path, rows: int) -> None:
    customers = tmp_path / "customers"
    parent = send(node, "imports/run", {"rows": rows, "customers": str(customers)})
    on_home(page, node, "imports/look_up").get_by_role("link", name="Show the call").click()
    page.get_by_role("navigation", name="Callers").get_by_role("link", name="run").click()
    page.wait_for_url(f"**/{parent}")
    tree, why = page.locator(".calls"), page.locator(".waiting")
    wait_for_text(tree, f"{rows - 1} succeeded")
    wait_for_text(tree.locator(".branch"), "no-such-customer")
    wait_for_text(why, "no-such-customer")
    wait_for_text(page.locator(".timeline"), "more entries")
    assert not page.locator(".bar.call.moment").count(), "a call whose result is not loaded still took time"
    assert_fits_a_phone(page)
    assert f"{rows:,} calls: {rows - 1} succeeded, 1 " in node.done("invocations", "why", parent)

    press(tree, f"{rows - 1} succeeded")
    wait_for_text(tree, f"1 to 10 of {rows - 1}")
    press(tree, "Next")
    wait_for_text(tree, f"11 to 20 of {rows - 1}")

    customers.touch()
    press(open_dialog(why, "Resume it…"), "Resume")
    assert_succeeds(node, parent)


@pytest.mark.discards_work
@pytest.mark.long
def test_a_stuck_limit(node: RealNode, page: Any) -> None:
    holders = [send(node, "mail/post", 3_600) for _ in range(2)]
    for holder in holders:
        wait_for_status(node, holder, "running")
    waiter = send(node, "mail/post", 0)
    open_page(page, node, "limits")
    page.locator(f"td a[href$='{holders[0]}']").wait_for()
    problem = on_home(page, node, "The limit smtp")
    for holder in holders:
        problem.locator(f".whole a[href$='{holder}']").wait_for()
    assert_fits_a_phone(page)
    problem.get_by_role("link", name="Show a holder").click()
    wait_for_text(page, "Its step 'deliver' has no outcome yet")
    assert page.url.endswith(tuple(holders)), "the page's own actions must not hit an innocent waiter"
    open_page(page, node, f"invocations/{waiter}")
    holder = page.locator(f".waiting .branch[data-key='{holders[0]}']")
    wait_for_text(holder, "Its step 'deliver' has no outcome yet")
    assert_fits_a_phone(page)
    press(open_dialog(holder, "Kill it…"), "Kill")
    assert_succeeds(node, waiter)
    open_page(page, node)
    wait_for_text(page, "Needs attention")
    problem.wait_for(state="detached")


def test_a_deadlock(node: RealNode, page: Any) -> None:
    keys = ["ada", HOSTILE]
    transfers = [send(node, f"accounts/{key}/transfer", to) for key, to in (keys, keys[::-1])]
    for each in transfers:
        node.done("invocations", "signal", each, "go", "true")
    on_home(page, node, "Deadlock").get_by_role("link", name="Show the cycle").click()
    wait_for_text(page, "Deadlock: the invocation waits for itself")
    assert_fits_a_phone(page)
    wait_for_text(page, f"Cancel {node.json('invocations', 'why', transfers[0])['member_to_cancel']}, and")
    press(open_dialog(page.locator(".awaited", has_text="transfer"), "Kill it…"), "Kill")
    assert_succeeds(node, next(each for each in transfers if each in page.url))
