"""For each kind of wait, every button of an invocation's page is pressed, and has the effect that it names."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

import pytest

from holdfast_proto.features.gathering import BATCH_MARK
from tests.cluster.real_node import RealNode, start_node
from tests.durations import short_and_long
from tests.ui.conftest import confirm, open_dialog, open_page, press, send, wait_for_text
from tests.waiting import eventually

COLUMNS = "status, detailed_status, attempt, resets"
LABELS = "all => all.map(button => button.matches('.copy') ? 'Copy' : button.ariaLabel ?? button.textContent)"


@pytest.fixture(scope="module")
def site() -> Iterator[RealNode]:
    with TemporaryDirectory(prefix="holdfast-ui-", ignore_cleanup_errors=True) as name:
        node = start_node(Path(name), "--set", "node.partitions=1")
        app = node.app(Path(name) / "app.sock", "-m tests.ui.waits_app")
        try:
            node.done("deployments", "register", f"unix:{name}/app.sock")
            yield node
        finally:
            app.kill()  # It would wait for its endless steps.
            node.process.stop()


@dataclass
class Run:
    """An invocation on the node."""

    node: RealNode
    id: str

    def rows(self, columns: str, table: str, condition: str) -> list[dict[str, Any]]:
        return list(self.node.json("sql", f"SELECT {columns} FROM {table} WHERE {condition}")["rows"])

    def row(self) -> dict[str, Any]:
        return next(iter(self.rows(COLUMNS, "sys_invocation", f"id = '{self.id}'")), {})

    def causes(self) -> dict[str, Any]:
        return {
            each["kind"]: each for each in self.node.json("invocations", "why", self.id)["invocations"][0]["causes"]
        }

    def waits_for(self, kind: str) -> Run:
        eventually(lambda: kind in self.causes(), f"the cause {kind}")
        return self

    def becomes(self, **wanted: object) -> Run:
        eventually(lambda: wanted.items() <= self.row().items(), f"a row with {wanted}")
        return self

    def awaited(self) -> Run:
        """Return the invocation that this one waits for."""
        return Run(self.node, next(each["leads_to"] for each in self.causes().values() if each["leads_to"]))


def start(node: RealNode, target: str, body: object = None) -> Run:
    return Run(node, send(node, target, body))


def behind_another(node: RealNode, target: str, body: object = None) -> Run:
    start(node, target, body).waits_for("sleep")
    return start(node, target, body)


def calling(node: RealNode, callee: str, cause: str) -> Run:
    caller = start(node, "waits/call", callee).waits_for("call")
    eventually(lambda: caller.causes()["call"]["leads_to"], "the callee is known")
    caller.awaited().waits_for(cause)
    return caller


def held_caller(node: RealNode) -> Run:
    caller = calling(node, "sleep", "sleep")
    node.done("invocations", "pause", caller.id)
    return caller.becomes(detailed_status="held")


def update_of(node: RealNode, key: str, wait: str) -> Run:
    run = start(node, f"loan/{key}/lend", wait)
    run.waits_for(wait) if wait == "promise" else run.becomes(status="completed")
    return start(node, f"loan/{key}/approve", "ann")


def run_of_batch(node: RealNode) -> Run:
    item = start(node, "waits/single", 1).becomes(status="completed")
    [row] = item.rows("batch_id", "sys_invocation", f"id = '{item.id}'")
    return Run(node, row["batch_id"]).becomes(status="completed")


def superseded(node: RealNode, key: str) -> Run:
    first = start(node, "waits/debounced", key).waits_for("debounce")
    start(node, "waits/debounced", key)
    return first.becomes(status="completed")


# ---------------------------------------------------------------- what the buttons do

Press = Callable[[Any, Run], object]


def submit(page: Any, label: str, button: str, **fields: str | bool) -> Any:
    dialog = open_dialog(page, label, **fields)
    press(dialog, button)
    return dialog


def ends(label: str, button: str, status: str, subject: Callable[[Run], Run] = lambda run: run) -> Press:
    def check(page: Any, run: Run) -> None:
        other = subject(run)
        submit(page, label, button)
        other.becomes(detailed_status=status)

    return check


def resumes(label: str, subject: Callable[[Run], Run] = lambda run: run) -> Press:
    def check(page: Any, run: Run) -> None:
        other = subject(run)
        attempt = other.row()["attempt"]
        submit(page, label, "Resume")
        other.becomes(attempt=attempt + 1)

    return check


def answers(label: str, button: str) -> Press:
    def check(page: Any, run: Run) -> None:
        submit(page, label, button, value="7")
        run.becomes(status="completed")
        assert run.node.done("invocations", "attach", run.id) == "7"

    return check


def pause(page: Any, run: Run) -> None:
    press(page, "Pause")
    eventually(lambda: run.causes().keys() & {"paused_by_operator", "pausing"}, "it is held, or will be after its step")


def signal(page: Any, run: Run) -> None:
    """A signal that the handler does not wait for is stored for it, and is not reported as delivered."""
    dialog = submit(page, "Signal…", "Send", name="early", value="7")
    wait_for_text(dialog, "The signal is stored, but the handler was not waiting for it")
    assert ("early", "7") in [(each["name"], each["detail"]) for each in journal_of(run)]


def journal_of(run: Run) -> Any:
    return run.node.json("invocations", "describe", run.id)["journal"]


def set_result(page: Any, run: Run) -> None:
    dialog = open_dialog(page, "Set result…", value="7")
    confirm(dialog, "Set result and resume")
    assert run.node.done("invocations", "attach", run.id) == "7"


def reset(page: Any, run: Run) -> None:
    submit(page, "Reset…", "Reset")
    run.becomes(resets=1)


def has_copy(run: Run) -> None:
    eventually(lambda: run.rows("id", "sys_invocation", f"restarted_from = '{run.id}'"), "a copy has started")


def from_first_line(verb: str, check: Callable[[Run], object], **fields: bool) -> Press:
    def act(page: Any, run: Run) -> None:
        lane = page.locator("details.lane", has=page.locator("button")).first
        lane.locator("summary").click()
        submit(lane, f"{verb} from here…", verb, **fields)
        check(run)

    return act


def restart(page: Any, run: Run) -> None:
    submit(page, "Restart…", "Restart")
    has_copy(run)


def purge(page: Any, run: Run) -> None:
    submit(page, "Purge…", "Purge")
    eventually(lambda: not run.row(), "it is gone")


def hold_call(page: Any, run: Run) -> None:
    press(page, "Hold 1 call too")
    [callee] = run.rows("id", "sys_invocation", f"invoked_by_id = '{run.id}'")
    Run(run.node, callee["id"]).becomes(detailed_status="held")


def is_copied(page: Any, text: str) -> None:
    eventually(lambda: page.evaluate("navigator.clipboard.readText()") == text, f"{text} is copied")


def copy(page: Any, run: Run) -> None:
    page.locator("details.journal").evaluate_all("all => all.forEach(each => each.open = true)")
    for button in page.locator("main button.copy").all():
        shown = button.evaluate("button => button.textContent || button.previousSibling.textContent")
        button.click()
        is_copied(page, shown)


def rescales(label: str) -> Press:
    def check(page: Any, run: Run) -> None:
        press(page, label)
        page.get_by_role("button", name=label, pressed=True).wait_for()

    return check


def show_all(page: Any, run: Run) -> None:
    with page.expect_response(f"**/{run.id}/input") as response:
        press(page.locator("section.value").first, "Show all")
    wait_for_text(page.locator("section.value").first, response.value.text())


def download(page: Any, run: Run) -> None:
    with page.expect_download() as saved:
        press(page.locator("section.value").first, "Download")
    content = Path(saved.value.path()).read_bytes()
    if run.rows("id", "sys_invocation", f"batch_id = '{run.id}'"):
        assert content.startswith(BATCH_MARK)
    else:
        assert json.loads(content) == json.loads(journal_of(run)[0]["detail"])


VIEWS: dict[str, Press] = {
    "Copy": copy,
    "Linear": rescales("Linear"),
    "Compressed": rescales("Compressed"),
    "Show all": show_all,
    "Download": download,
}
"""The buttons that leave the invocation as it is."""
ACTIONS: dict[str, Press] = {
    "Pause": pause,
    "Cancel…": ends("Cancel…", "Cancel", "cancelled"),
    "Kill…": ends("Kill…", "Kill", "killed"),
    "Resume…": resumes("Resume…"),
    "Signal…": signal,
    "Send…": answers("Send…", "Send"),
    "Resolve or reject…": answers("Resolve or reject…", "Resolve"),
    "Answer…": answers("Answer…", "Answer"),
    "Set result…": set_result,
    "Reset…": reset,
    "Reset from here…": from_first_line("Reset", lambda run: run.becomes(resets=1), force=True),
    "Restart…": restart,
    "Restart from here…": from_first_line("Restart", has_copy),
    "Purge…": purge,
    "Cancel it…": ends("Cancel it…", "Cancel", "cancelled", Run.awaited),
    "Kill it…": ends("Kill it…", "Kill", "killed", Run.awaited),
    "Resume it…": resumes("Resume it…", Run.awaited),
    "Retry it now…": resumes("Retry it now…", Run.awaited),
    "Hold 1 call too": hold_call,
}
LEAVE_IT_WAITING = {"Signal…", "Resume it…", "Retry it now…"}
"""After any other action, the next button needs a new invocation."""

QUEUED = {"Cancel…", "Kill…", "Signal…"}
STARTED = QUEUED | {"Pause"}
OF_HOLDER = {"Cancel it…", "Kill it…"}
RESETS = {"Reset…", "Reset from here…"}
KINDS: dict[str, tuple[Callable[[RealNode, str], Run], set[str]]] = {
    "signal": (lambda node, _: start(node, "waits/signal").waits_for("signal"), STARTED | {"Send…"}),
    "suspended": (
        lambda node, _: start(node, "waits/suspended").becomes(status="suspended"),
        STARTED | {"Send…", "Resume…"},
    ),
    "awakeable": (
        lambda node, _: start(node, "waits/awakeable").waits_for("awakeable"),
        STARTED | {"Resolve or reject…"},
    ),
    "question": (lambda node, _: start(node, "waits/question").waits_for("awakeable"), STARTED | {"Answer…"}),
    "updates": (lambda node, key: start(node, f"loan/{key}/lend", "updates").waits_for("updates"), STARTED),
    "promise": (lambda node, key: start(node, f"loan/{key}/lend", "promise").waits_for("promise"), STARTED),
    "event": (lambda node, _: start(node, "waits/event").waits_for("event"), STARTED),
    "sleep": (lambda node, _: start(node, "waits/sleep").waits_for("sleep"), STARTED),
    "step": (lambda node, _: start(node, "waits/step").waits_for("step"), STARTED),
    "paused callee": (lambda node, _: calling(node, "paused", "paused"), STARTED | {"Resume it…"}),
    "retried callee": (lambda node, _: calling(node, "retried", "backing_off"), STARTED | {"Retry it now…"}),
    "lock": (lambda node, key: behind_another(node, f"shelf/{key}/count").waits_for("object"), QUEUED | OF_HOLDER),
    "permit": (lambda node, key: behind_another(node, "waits/hold", key).waits_for("holder"), STARTED | OF_HOLDER),
    "delay": (lambda node, _: Run(node, node.done("send", "waits/sleep", "--delay", "1d")), QUEUED),
    "debounce": (lambda node, key: start(node, "waits/debounced", key).waits_for("debounce"), QUEUED),
    "batch": (lambda node, _: start(node, "waits/batch", 1).waits_for("batch"), {"Cancel…", "Kill…"}),
    "answer of a run": (lambda node, key: update_of(node, key, "promise").waits_for("update_answer"), {"Kill…"}),
    "retry": (lambda node, _: start(node, "waits/retried").waits_for("backing_off"), STARTED | {"Resume…"}),
    "pause": (
        lambda node, _: start(node, "waits/paused").waits_for("paused"),
        STARTED | RESETS | {"Resume…", "Set result…"},
    ),
    "hold": (lambda node, _: held_caller(node), QUEUED | RESETS | {"Resume…", "Hold 1 call too"}),
    "succeeded": (
        lambda node, _: start(node, "waits/end", False).becomes(status="completed"),
        {"Restart…", "Restart from here…", "Purge…"},
    ),
    "failed": (
        lambda node, _: start(node, "waits/end", True).becomes(status="completed"),
        RESETS | {"Restart…", "Purge…"},
    ),
    "ended run": (
        lambda node, key: start(node, f"loan/{key}/lend", "none").becomes(status="completed"),
        {"Purge…", "Reset from here…"},
    ),
    "ended batch": (lambda node, _: run_of_batch(node), {"Purge…"}),
    "superseded": (superseded, {"Purge…"}),
    "failed update": (lambda node, key: update_of(node, key, "none").becomes(status="completed"), {"Purge…"}),
}
"""How an invocation comes to wait in each way, given a new key, and the actions that its page then offers."""


def show(page: Any, run: Run) -> None:
    """Go to an invocation's page without loading the UI again, which would take most of the test's time."""
    close = "() => (document.querySelector('dialog')?.close(), !document.querySelector('dialog'))"
    eventually(lambda: page.evaluate(close), "the dialog has closed, which it refuses until its request has ended")
    # The present page may be that of the same invocation, and must not be taken for the new one.
    go = """async path => {
        const { go } = await import('/ui/app.js');
        document.querySelector('.page').removeAttribute('data-key');
        go(path);
    }"""
    page.evaluate(go, f"invocations/{run.id}")
    page.locator(f".page[data-key$='{run.id}'] h1").wait_for()


def is_first_to_offer(kind: str, label: str) -> bool:
    return kind == next(each for each, (_, actions) in KINDS.items() if label in actions)


@short_and_long("presses_all", False, True)
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.sampled(5)
def test_each_button_does_what_it_says(site, page, kind, presses_all):
    """The short run checks the offer of each kind, but presses a button that several kinds share only for the first."""
    begin, actions = KINDS[kind]
    pressed = [label for label in actions if presses_all or is_first_to_offer(kind, label)]
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    run = begin(site, uuid4().hex)
    open_page(page, site, f"invocations/{run.id}")
    page.locator(".head h1").wait_for()
    offered = set(page.locator("main button").evaluate_all(LABELS))
    assert offered - VIEWS.keys() == actions

    for label in sorted(offered & VIEWS.keys()) if pressed or kind == "ended batch" else ():
        VIEWS[label](page, run)
    is_used = False
    for label in sorted(pressed, key=lambda label: (label not in LEAVE_IT_WAITING, label)):
        run = begin(site, uuid4().hex) if is_used else run
        show(page, run)
        ACTIONS[label](page, run)
        is_used = label not in LEAVE_IT_WAITING


@pytest.mark.long
def test_a_run_shows_its_patch_its_finished_timeout_and_a_second_click(site, page, tmp_path):
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    run = start(site, "loan/L1/lend", "updates").waits_for("updates")
    open_page(page, site, f"invocations/{run.id}")
    wait_for_text(page.get_by_label("Awaited from outside"), "Call one of the updates of loan")
    page.screenshot(path=tmp_path / "waits-for-updates.png")
    dialog = submit(page, "Signal…", "Send", name="(update)")
    wait_for_text(dialog, "Nothing was sent")
    dialog.locator("[name=name]").fill("approve")
    press(dialog, "Send")
    dialog.locator(".state.running").wait_for()
    wait_for_text(dialog, "The run waits for updates, and a signal calls none of them.")
    page.screenshot(path=tmp_path / "signal-stored.png")
    press(dialog, "Close")

    site.done("call", "loan/L1/approve", '"ann"')
    click = start(site, "loan/L1/approve", "ann")
    wait_for_text(page.locator(".waiting"), f"holdfast invocations kill {click.id}")
    wait_for_text(page.locator(".timeline"), "answer update")  # The journal may be older than the causes.
    lanes = page.locator(".lane").evaluate_all(
        "lanes => lanes.map(lane => [lane.querySelector('.word').textContent, !!lane.querySelector('.bar.open')])"
    )
    assert lanes == [["patch", False], ["timer", False], ["answer update", False], ["sleeps", True]]
    assert page.locator(".waiting .cause", has_text="It sleeps").count() == 1
    press(page.locator(".waiting"), "Copy the command")
    is_copied(page, f"holdfast invocations kill {click.id} --address {site.address}")
    page.screenshot(path=tmp_path / "second-click.png")


@pytest.mark.long
def test_the_list_names_what_can_be_acted_on_before_a_timer(site, page, tmp_path):
    for wakes_early in (True, False):
        start(site, "waits/nap", wakes_early).becomes(status="suspended")
    open_page(page, site, "invocations?target=waits/nap")
    for summary in ("sleeps", "a timer"):
        page.locator("td.c-info", has_text=summary).wait_for()
    page.screenshot(path=tmp_path / "list.png")
    sleeps, waits = page.locator("td.c-info").all_text_contents()
    assert sleeps.startswith(("sleeps for another 23h", "sleeps for another 1d"))
    assert waits.startswith("waits for signal 'go'; a timer in 1")


@pytest.mark.long
def test_resuming_a_suspended_invocation_is_not_said_to_end_its_wait(site, page, tmp_path):
    run = start(site, "waits/suspended").becomes(status="suspended")
    open_page(page, site, f"invocations/{run.id}")
    dialog = open_dialog(page, "Resume…")
    assert "goes on waiting" in dialog.inner_text()
    page.screenshot(path=tmp_path / "resume.png")


def test_the_advice_to_set_a_result_is_copied_as_a_whole_command(site, page, tmp_path):
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    run = start(site, "waits/paused").waits_for("paused")
    open_page(page, site, f"invocations/{run.id}")
    wait_for_text(page.locator(".waiting"), "set-result")
    assert page.locator(".waiting button.copy").count() == 2
    page.locator(".waiting button.copy").last.click()
    is_copied(page, f"holdfast invocations set-result {run.id} convert VALUE --address {site.address}")
    page.screenshot(path=tmp_path / "set-result.png")


@pytest.mark.long
def test_the_timeline_tells_a_rejected_update_from_an_accepted_one(site, page, tmp_path):
    run = start(site, "loan/L2/lend", "updates").waits_for("updates")
    for who in ("nobody", "ann"):
        start(site, "loan/L2/approve", who).becomes(status="completed")
    open_page(page, site, f"invocations/{run.id}")
    answers = page.locator(".lane", has_text="answer update")
    answers.nth(1).wait_for()
    assert [each.locator("span.bad").all_inner_texts() for each in answers.all()] == [["rejected"], []]
    answers.first.locator("summary").click()
    wait_for_text(answers.first, "nobody can't approve")
    page.screenshot(path=tmp_path / "rejected.png")


@pytest.mark.long
def test_an_id_with_a_hyphen_is_abbreviated_as_a_whole(site, page):
    open_page(page, site, "invocations")
    shown = "async text => (await import('/ui/parts.js')).richText(text).filter(one => typeof one === 'string')"
    assert page.evaluate(shown, "its awakeable sign_1asIjhVfKqGXU-4hcEiz7iAHh3vVOdJfjAAAAEQ.") == [
        "its awakeable ",
        ".",
    ]


OVERLAPS = """() => {
    const shown = [...document.querySelectorAll('.ticks .track > span')].flatMap(label => {
        const range = document.createRange();
        range.selectNodeContents(label);
        const text = range.getBoundingClientRect();
        return text.top < label.getBoundingClientRect().bottom - 1 ? [text] : [];
    });
    return [shown.length > 2, shown.slice(1).filter((text, n) => text.left < shown[n].right).length];
}"""


@pytest.mark.parametrize("width", [1300, 1000])
@pytest.mark.long
def test_the_labels_of_the_time_axis_do_not_overlap(site, page, tmp_path, width):
    run = start(site, "waits/sleep").waits_for("sleep")
    [row] = run.rows("created_at", "sys_invocation", f"id = '{run.id}'")
    page.set_viewport_size({"width": width, "height": 700})
    page.clock.set_fixed_time(datetime.fromisoformat(row["created_at"]) + timedelta(seconds=91.5))
    open_page(page, site, f"invocations/{run.id}")
    press(page, "Linear")
    page.get_by_role("button", name="Linear", pressed=True).wait_for()
    page.screenshot(path=tmp_path / "axis.png")
    assert page.evaluate(OVERLAPS) == [True, 0]
