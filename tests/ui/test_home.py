"""An incident with 20 troubles in two namespaces can be read at a glance, and the other pages agree with Home."""

from __future__ import annotations

import re
import shlex
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from holdfast_cluster.admin.documents import document_of
from holdfast_cluster.cli.cluster.trouble_lines import line_of
from holdfast_cluster.core.troubles.kinds import KINDS, describe
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.version import VERSION
from tests.cluster.real_node import run_cli, start_node
from tests.shared_nodes import shared
from tests.ui.conftest import open_page, wait_for_text
from tests.ui.hostile import HOSTILE
from tests.ui.staged_incident import stage_incident, troubles_of

pytestmark = pytest.mark.slow

ODD_ERROR = f"{HOSTILE} run `holdfast cluster pause` {'w' * 250}"
IN_VIEW = "all => all.map(one => one.getBoundingClientRect()).filter(box => box.bottom <= innerHeight).length"


@pytest.fixture(scope="module")
def node():
    with ExitStack() as cleanup:
        directory = cleanup.enter_context(TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True))
        started = start_node(Path(directory), "--set", "node.partitions=1")
        cleanup.callback(started.process.kill)
        stage_incident(started, cleanup, ODD_ERROR)
        yield shared(started, started.address)


@pytest.fixture
def lines(node, page):
    page.set_viewport_size({"width": 1280, "height": 800})
    open_page(page, node)
    found = page.locator(".troubles > li")
    found.nth(19).wait_for()
    return found


def opened(page, key):
    line = page.locator(f".troubles > li[data-key^='{key}']")
    line.locator("summary").press("Enter")
    return line


@pytest.mark.long
def test_each_trouble_is_one_line_on_a_laptop_and_fits_a_phone(page, lines):
    assert lines.locator(".level").all_inner_texts() == ["error"] * 4 + ["warning"] * 10 + ["hold"] * 6
    assert len(set(lines.evaluate_all("all => all.map(one => one.dataset.key)"))) == 20
    assert lines.evaluate_all(IN_VIEW) >= 8
    assert lines.evaluate_all("all => all.every(one => one.offsetHeight < 40)")
    *cells, age = lines.first.locator("summary > span").all_inner_texts()
    cause = "every attempt fails: ConnectionError: the bank does not answer"
    assert cells == ["error", "payments/charge", cause, "6 calls"]
    assert re.match(r"for \d", age)
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert len(set(lines.locator(".level").evaluate_all("all => all.map(one => getComputedStyle(one).color)"))) == 3

    page.set_viewport_size({"width": 360, "height": 800})
    assert lines.evaluate_all(IN_VIEW) >= 4
    lines.locator("details").evaluate_all("all => all.forEach(one => one.open = true)")
    assert lines.evaluate_all("all => all.every(one => one.scrollWidth <= one.clientWidth)")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert lines.filter(has_text=ODD_ERROR).count() == 2
    assert not page.locator(".command", has_text="cluster pause").count(), "an app's error is no advice"


@pytest.mark.long
def test_a_refresh_keeps_the_lines_the_focus_and_the_selection(node, page, lines):
    line = opened(page, "paused europe payments/refund 500")
    line.locator(".opened > p").evaluate(
        "({ firstChild: text }) => getSelection().setBaseAndExtent(text, text.length - 6, text, text.length)"
    )
    later = [each | {"summary": f"later, {each['summary']}"} for each in troubles_of(node)[1:]]
    page.route("**/api/troubles", lambda route: route.fulfill(json={"troubles": [*later, later[0]]}))
    wait_for_text(line, "later, ")
    assert lines.count() == 20, "even lines with equal keys stay"
    assert line.locator("details[open] > summary:focus").count() == 1
    assert page.evaluate("String(getSelection())") == "answer"


def test_the_command_and_the_button_of_a_line_reach_its_namespace(page, lines):
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.evaluate("window.board = navigator.clipboard")

    def copied(line):
        line.get_by_role("button", name="Copy").press("Enter")
        text = page.evaluate("board.readText()")
        assert text == line.locator(".command pre").inner_text()
        return shlex.split(text)[1:]

    assert len(run_cli(*copied(opened(page, "paused  payments/refund held")), "--json").json["invocations"]) == 1
    page.evaluate("delete Navigator.prototype.clipboard")  # A page without TLS has none.
    line = opened(page, "paused europe payments/refund 500")
    assert "europe" in copied(line)
    calls = line.get_by_role("link", name="Show the calls").get_attribute("href")
    assert re.match(r"/ui/ns/europe/invocations\?.*&service=payments&", calls)

    line.get_by_role("link", name="Resume in europe…").press("Enter")
    page.locator("details[open] button:focus").press("Enter")
    page.get_by_role("button", name="Resume 2 invocations").wait_for()


@pytest.mark.long
def test_the_failure_rate_omits_cancellations_and_shows_failing_attempts(node, page, lines):
    figure = page.locator("figure", has_text="Failed")
    wait_for_text(figure, "every attempt of 2 handlers fails")
    assert figure.locator("strong").inner_text() == "Failing"
    assert page.locator("tr[data-key='newsletter/deliver'] td").last.inner_text() == "0"
    history = page.request.get(f"http://127.0.0.1:{node.admin}/metrics/history").json()
    assert [sum(each[name] for each in history["points"]) for name in ("failed", "cancelled")] == [25, 1]
    page.route("**/api/troubles", lambda route: route.fulfill(json={"troubles": []}))
    page.reload()
    wait_for_text(figure, "24 failed")
    assert figure.locator("strong").inner_text() == "100 %"


@pytest.mark.long
def test_a_failing_release_has_no_tick(node, page):
    errors = [each for each in troubles_of(node) if each["severity"] == "error"]
    assert all(each["deployment_id"] for each in errors)
    for path in ("services", "deployments"):
        open_page(page, node, path)
        wait_for_text(page.locator("main .state.failed"), "failing")
        assert not page.locator("main .state.completed").count()
    for change, look in (
        ({"deployment_id": ""}, "failed"),
        ({"deployment_id": "dp_earlier"}, "completed"),
        ({"deployment_id": "", "namespace": "europe"}, "completed"),
    ):
        changed = {"troubles": [each | change for each in errors]}
        page.route("**/api/troubles", lambda route, _, changed=changed: route.fulfill(json=changed))
        page.reload()
        assert page.locator(".cards header .state").get_attribute("class") == f"state {look}"


@pytest.mark.long
def test_a_held_invocation_leads_to_its_audit_record(node, page):
    for handler, search, record in (
        ("payments/refund", "inv_", "PauseInvocation"),
        ("newsletter/deliver", "action", "action='pause'"),
    ):
        open_page(page, node)
        opened(page, f"paused  {handler} held").get_by_role("link", name="Show the call").click()
        page.locator(f".note a[href*='audit?search={search}']").click()
        wait_for_text(page.locator(".audit table"), record)


@pytest.mark.long
def test_the_line_of_a_hold_leads_to_its_audit_records(node, page):
    for key, label, record in (
        ("paused  payments/refund held", "Audit log of pauses", "PauseInvocation"),
        ("service_paused  newsletter", "Audit log", "PauseService"),
    ):
        open_page(page, node)
        opened(page, key).get_by_role("link", name=label).click()
        wait_for_text(page.locator(".audit table"), record)


@pytest.mark.long
def test_the_badge_omits_holds_and_a_failing_line_names_its_workers(page, lines):
    assert page.locator("#nav .count.is-error").inner_text() == "14"
    opened(page, "failing  payments/charge").get_by_role("link", name="1 of 1 worker of v42").click()
    wait_for_text(page, "in payments/charge")


def test_home_is_not_calm_while_calls_remain_failed(node, page):
    page.route("**/api/troubles", lambda route: route.fulfill(json={"troubles": []}))
    open_page(page, node)
    failed = page.get_by_role("link", name="24 calls remain failed")
    failed.wait_for()
    assert not page.locator(".allwell").count()
    failed.click()
    page.locator(".rows tr[data-key^=inv_]", has_text="orders").first.wait_for()


def test_home_reads_no_rows_of_a_large_table(node, page):
    def count_many(route):
        is_count = "SELECT completion_result" in route.request.post_data
        route.fulfill(json={"rows": [{"completion_result": "failure", "n": 60_000}]}) if is_count else route.fallback()

    page.route("**/api/query", count_many)
    open_page(page, node)
    wait_for_text(page.locator(".remaining"), "000 stored runs did not succeed")


@pytest.mark.long
def test_the_cluster_page_shows_the_release_and_the_free_disk(node, page):
    open_page(page, node, "cluster")
    assert page.locator("td.release").inner_text() == VERSION
    assert re.fullmatch(r"[\d.]+ [MGTP]iB \(\d+ %\)", page.locator("td.disk").inner_text())
    page.set_viewport_size({"width": 390, "height": 800})
    assert page.locator("td.disk").evaluate(
        "one => one.offsetLeft + one.offsetWidth <= one.closest('.scroll').clientWidth"
    )


def test_the_page_and_the_terminal_word_every_trouble_alike(node, page):
    troubles = [
        describe(pb.Trouble(kind=kind, circumstance=circumstance, service="s", handler="h", reason="why"))
        for kind in KINDS
        for circumstance in (pb.Trouble.Circumstance.values() if kind == pb.Trouble.PAUSED else [pb.Trouble.ORDINARY])
    ]
    troubles.append(describe(pb.Trouble(kind=pb.Trouble.HANGING, namespace="eu", schedule="eu::nightly", step="poll")))
    open_page(page, node, "manual")
    script = "async all => all.map((await import('/ui/trouble-lines.js')).lineOf)"
    assert page.evaluate(script, [*map(document_of, troubles)]) == [line_of(each)._asdict() for each in troubles]
