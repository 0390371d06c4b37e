"""A command tells the same facts on a terminal, in a pipe and in JSON."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from holdfast_cluster.admin.wait_summary import wait_summary
from holdfast_proto import admin_pb2 as pb
from tests.cluster.cli.three_outputs import on_terminal, three_outputs, words_of
from tests.cluster.real_node import RealNode, start_node
from tests.waiting import eventually

APP = """
import asyncio

from holdfast import Context, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject, serve

bank, till = Service("bank"), VirtualObject("till")


@bank.handler
async def refuse(ctx: Context) -> None:
    raise TerminalError("the account is closed")


def jam() -> None:
    raise ValueError("the till is jammed, " + "and stays so, " * 9)


@bank.handler(retry=RetryPolicy(initial_interval=0.01, max_attempts=2), on_max_attempts="pause")
async def give_up(ctx: Context) -> None:
    await ctx.run(jam)


@bank.handler(inactivity_timeout=0)
async def wait(ctx: Context) -> None:
    ctx.patched("wait longer")
    await asyncio.gather(ctx.sleep(86_400), ctx.signal("go", str))


@bank.handler(inactivity_timeout=0)
async def delegate(ctx: Context) -> None:
    await ctx.call(wait)


@till.handler
async def fill(ctx: ObjectContext) -> None:
    ctx.set("coins", 1)


serve([bank, till])
"""


def started(node: RealNode, handler: str, status: str) -> str:
    invocation = node.done("send", f"bank/{handler}")
    eventually(lambda: node.json("invocations", "describe", invocation)["invocation"]["status"] == status, status)
    return invocation


@pytest.fixture(scope="module")
def node() -> Iterator[RealNode]:
    """A node of its own, with two failed calls, a paused one, a waiting one, some state and two schedules."""
    with TemporaryDirectory(prefix="holdfast-test-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        (directory / "app.py").write_text(APP)
        node = start_node(directory, "--set", "node.partitions=2")
        try:
            app = node.app(directory / "app.sock", str(directory / "app.py"))
            try:
                node.done("deployments", "register", f"unix:{name}/app.sock")
                text, document = three_outputs(node, "status")
                assert ("no problem found" in text, document["needs_attention"]) == (True, False)
                for each in "ab":
                    started(node, "refuse", "completed")
                    node.done("call", f"till/{each}/fill")
                    node.done("schedules", "create", each, "bank/refuse", "--cron", "0 0 1 1 *")
                started(node, "give_up", "paused")
                started(node, "wait", "suspended")
                eventually(lambda: node.json("status")["troubles"], "the pause is a trouble")
                yield node
            finally:
                app.stop()
        finally:
            node.process.stop()


def first(node: RealNode, handler: str) -> str:
    return str(node.json("invocations", "list", "--handler", handler)["invocations"][-1]["id"])


def steady(text: str) -> set[str]:
    """Return the words of a text, without the counters that a running node changes."""
    return {word for word in words_of(text) if not word[0].isdecimal()}


def test_status_counts_the_failed_calls_and_marks_a_hold(node: RealNode) -> None:
    node.done("cluster", "pause")
    try:
        eventually(lambda: len(node.json("status")["troubles"]) == 2, "the cluster's pause is a trouble")
        (_, shown), piped, document = on_terminal(node, "status"), node.cli("status").out, node.json("status")
        _, narrow = on_terminal(node, "status", size=(200, 60))
    finally:
        node.done("cluster", "resume")
    assert steady(shown) == steady(piped)
    for text in shown, piped, narrow:
        assert ("2 calls remain failed" in text, "1 warning, 1 hold" in text) == (True, True)
    assert ("cut to this window" in narrow, "cut to this window" in shown + piped) == (True, False)
    assert (document["failed_calls"]["remaining"], document["needs_attention"]) == (2, True)
    assert {each["kind"]: each["level"] for each in document["troubles"]}["cluster_paused"] == "hold"


def test_top_has_its_tables_in_a_pipe_and_says_what_a_small_window_lacks(node: RealNode) -> None:
    _, shown = on_terminal(node, "top", "--count", "1")
    assert {"leader", "fabric", "give_up"} <= steady(shown) == steady(node.done("top", "--count", "1"))
    assert "more lines don't fit" in on_terminal(node, "top", "--count", "1", size=(5, 100))[1]
    assert node.json("top", "--count", "1")["partitions"][0]["entries_per_second"] == 0


@pytest.mark.parametrize(
    ("command", "fact", "members"),
    [
        ("nodes", "release", None),
        ("workers list", "no versions", {"versions": []}),
        ("jobs list", "no bulk actions", {"jobs": []}),
        ("deployments list", "app.sock", {}),
        ("services list", "give_up: 1 paused", {}),
        ("schedules list --limit 1", "cut off", {"more": True}),
        ("state get till --limit 1", "cut off", {"more": True}),
        ("invocations list --service absent", "warning: ", {"invocations": []}),
        ("invocations purge --status failed --dry-run", "includes 2 failed by an error", {"dry_run": True}),
        ("limits set bank/absent --at-once 3 --dry-run", "no handler bank/absent", {"at_once": 3, "dry_run": True}),
    ],
)
def test_a_command_tells_the_same(node: RealNode, command: str, fact: str, members: dict[str, object] | None) -> None:
    text, document = three_outputs(node, *shlex.split(command))
    assert fact in text
    assert members is None or members.items() <= document.items()


def test_a_list_names_the_timer_that_it_has_only_as_a_number(node: RealNode) -> None:
    text, document = three_outputs(node, "invocations", "list", "--handler", "wait", "--limit", "1")
    assert "waits for signal 'go'; a timer at " in text
    sleep, signal = document["invocations"][0]["waits"]
    assert (sleep["kind"], sleep["at_ms"] > 0, signal["kind"], signal["name"]) == ("sleep", True, "signal", "go")


def test_the_texts_of_a_node_that_sends_no_fields_stay_as_they_are() -> None:
    texts = ["completion 2", "sleep until noon", "updates"]
    assert wait_summary(pb.Invocation(waiting_for=texts)) == f"waits for {'; '.join(texts)}"


def test_describe_shows_a_patch(node: RealNode) -> None:
    text, document = three_outputs(node, "invocations", "describe", first(node, "wait"))
    assert "Patch" in text
    assert [each["marker"] for each in document["journal"] if each["purpose"] == "patch"] == ["wait longer"]


def test_why_advises_whole_commands(node: RealNode) -> None:
    text, document = three_outputs(node, "invocations", "why", paused := first(node, "give_up"))
    command = f"holdfast invocations set-result {paused} jam VALUE"
    assert command in text
    assert command in document["invocations"][0]["causes"][0]["remedy_for_people"]


def test_a_pause_names_the_open_calls(node: RealNode) -> None:
    text, document = three_outputs(
        node, "invocations", "pause", prepare=lambda: (started(node, "delegate", "suspended"),)
    )
    node.done("invocations", "kill", "--handler", "delegate", "--yes")
    assert "does not hold 1 open call" in text
    assert [each["target"] for each in document["open_calls"]] == ["bank/wait"]


def test_an_error_document_has_the_warnings_and_every_refusal(node: RealNode) -> None:
    ids = first(node, "give_up"), first(node, "wait")
    text, document = three_outputs(node, "invocations", "purge", *ids, "--dry-run", code=1)
    assert (text.count("would be refused"), "the cluster forgets" in text) == (2, True)
    assert tuple(each["id"] for each in document["failed"]) == ids
