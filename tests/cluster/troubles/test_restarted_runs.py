"""Advice and counts leave out the work that a restart has taken over. The tests run the advice and count mails."""

from __future__ import annotations

import asyncio
import re
import shlex
from collections import Counter
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from holdfast import Context, Endpoint, Service, TerminalError
from holdfast_cluster.admin.jobs import rpcs
from holdfast_cluster.admin.sql import engine, query
from holdfast_cluster.admin.sql.columns import ROW_COUNT
from holdfast_cluster.admin.troubles import watch
from holdfast_cluster.core.troubles import announcer
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_cluster.core.troubles.restarts import not_restarted
from holdfast_cluster.node.troubles.failed_calls import count_failed_calls
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.remedy import as_command
from tests.cluster.admin.live_node import ENTRIES, live_node
from tests.waiting import until
from tests.webhook_receiver import receiving

pytestmark = pytest.mark.slow

KEY_SECONDS = 0.05
WARNING = "may be done twice"
UNKNOWN = "unknown whether"


class Mails:
    """Mails fail unless their user is in `working`. Those of users in `slow` wait for a long time."""

    def __init__(self):
        self.live, self.working, self.slow, self.sent = None, set(), set(), Counter()

    def service(self):
        service = Service("mail", inactivity_timeout=0)

        def deliver(user: str) -> bool:
            if user in self.working:
                self.sent[user] += 1
            elif user not in self.slow:
                raise TerminalError("the mail server is down")
            return user in self.slow

        for name in ("welcome", "run"):

            @service.handler(name=name, idempotency_retention=KEY_SECONDS)
            async def handler(ctx: Context, user: str) -> None:
                if await ctx.run(deliver, user):
                    await ctx.sleep("1h")

        return service

    async def settle(self):
        await until(lambda: self.live.statuses().keys() <= {"COMPLETED", "SUSPENDED"})
        await asyncio.sleep(0.002)  # The next run gets a later time.

    async def send(self, user, handler="welcome", **headers):
        headers["idempotency-key"] = user
        sent = await self.live.ok("POST", f"/mail/{handler}/send", user, port=self.live.node.http.port, headers=headers)
        await self.settle()
        return sent["invocationId"]

    async def run(self, *arguments, who="ada"):
        result = await self.live.cli(*arguments, who=who)
        assert result.code == 0, result
        await self.settle()
        return result

    async def play(self, user, story):
        """Send a mail, follow the story, and return the ids. Each action names its run by its place among those."""
        self.working |= {user} if story.startswith("works") else set()
        ids = [await self.send(user)]
        for action in story.split(", "):
            verb, *words = action.split()
            self.working = self.working - {user} | ({user} if "works" in words else set())
            self.slow = {user} if "waits" in words else set()
            if verb == "restart":
                ids.append((await self.run("invocations", "restart", ids[int(words[0])], "--json")).json["new_ids"])
                ids[-1:] = ids[-1].values()
            elif verb in ("reset", "purge", "kill"):
                await self.run("invocations", verb, ids[int(words[0])], "--json")
            elif verb == "reuse":
                await asyncio.sleep(KEY_SECONDS)
                assert await self.send(user) == ids[0]
        self.working, self.slow = self.working - {user}, set()
        return ids

    async def repair(self, *users, handler="welcome", who="ada"):
        """End the outage, and run the remedy. Return its result, and the mails that it has sent."""
        before, self.working = self.sent.copy(), set(users)
        result = await self.run(*shlex.split(as_command(trouble(handler).repair))[1:], "--yes", who=who)
        return result, self.sent - before


def trouble(handler="welcome", **fields):
    fields = {"service": "mail", "failure_code": 500, "invocations": 20, "ended_invocations": 20} | fields
    return describe(pb.Trouble(kind=pb.Trouble.MOSTLY_FAILING, handler=handler, **fields))


def command_in(text, verb):
    return shlex.split(re.search(rf"holdfast (invocations {verb} [^`\n]+)", text)[1])


@asynccontextmanager
async def serving(directory, settings=None):
    mails = Mails()
    async with (
        live_node(directory, settings, has_app=False) as mails.live,
        Endpoint([mails.service()]).running("127.0.0.1:0") as port,
    ):
        await mails.live.node.deployment_admin.register(f"127.0.0.1:{port}")
        yield mails


@pytest.fixture
async def mails(tmp_path, monkeypatch):
    monkeypatch.setitem(ENTRIES, "eve", 'role = "status-only"')
    async with serving(tmp_path) as served:
        yield served


STORIES = {  # What happens after a mail has failed, and the run that then remains failed.
    "nothing": 0,
    "restart 0 works": None,
    "restart 0 waits": None,
    "restart 0 waits, kill 1": None,
    "restart 0": 1,
    "restart 0, restart 0": 2,
    "restart 0, restart 0, purge 0": 2,
    "restart 0, restart 1, restart 2": 3,
    "restart 0, restart 1, restart 2 works": None,
    "restart 0, restart 0, restart 2, restart 1": 4,
    "restart 0, restart 0, restart 1 works, restart 2": None,
    "restart 0 works, restart 0": None,
    "restart 0 waits, restart 0": None,
    "restart 0, restart 0, reset 1": 1,
    "restart 0, reset 1 works": None,
    "restart 0, reset 0": 0,
    "restart 0, reset 0 works": None,
    "restart 0, reset 0 waits": None,
    "restart 0 works, reset 0": None,
    "reset 0, reset 0": 0,
    "reset 0, restart 0": 1,
    "works, restart 0": 1,
    "works, restart 0 works, restart 0": 2,
    "works, restart 0, restart 0 works": None,
    "works, restart 0, restart 0": 2,
    "works, restart 0, restart 1 works": None,
    "works, restart 0, restart 1": 2,
    "works, restart 0 works, restart 0, restart 2": 3,
    "restart 0 works, restart 1": 2,
    "restart 0 works, restart 1, restart 2 works": None,
    "restart 0 works, reuse": 0,
    "restart 0 works, reuse, reset 0, reset 0": 0,
    "restart 0 works, reuse, restart 0": 2,
    "restart 0 works, reuse, restart 0 works": None,
    "restart 0, reuse": 0,
    "restart 0, reuse works": None,
}


@pytest.mark.parametrize("who", ["ada", "bob"])
async def test_the_count_and_the_remedy_take_one_run_of_each_failed_mail(mails, who):
    stories = {}
    for story in STORIES:
        stories |= {each: (story, place) for place, each in enumerate(await mails.play(story, story))}
    expected = {(story, place) for story, place in STORIES.items() if place is not None}

    note = re.search(r"(?s)(\d+) calls remain failed.*", (await mails.live.cli("status", who=who)).out)
    listed = (await mails.run(*command_in(note[0], "list"), "--json", who=who)).json["invocations"]
    assert {stories[each["id"]] for each in listed} == expected
    assert int(note[1]) == len(expected)

    result, sent = await mails.repair(*STORIES, who=who)
    assert sent == {story: 1 for story, _ in expected}
    assert "warning" not in result.err
    assert (await mails.repair(*STORIES, who=who))[1] == {}


async def test_repeated_bulk_restarts_leave_one_run_for_each_mail(mails):
    users = [f"user {number}" for number in range(6)]
    for user in users:
        await mails.send(user)
    for _ in range(3):
        await mails.run("invocations", "restart", "--service", "mail", "--yes")
    assert mails.live.statuses() == {"COMPLETED": 48}
    assert (await mails.repair(*users))[1] == dict.fromkeys(users, 1)


async def test_a_django_task_stands_for_its_work_and_another_call_of_such_a_handler_does_not(mails):
    task = await mails.send("task", handler="run", **{"x-holdfast-attributes": "task=shop.mail&task_id=task"})
    other = await mails.send("other", handler="run", **{"x-holdfast-attributes": "task=shop.mail&task_id=7"})
    await mails.run("invocations", "restart", task, other)
    assert not (await mails.run("invocations", "reset", task, "--dry-run")).err.count(WARNING)
    result, sent = await mails.repair("task", "other", handler="run")
    assert (sent, "warning" in result.err) == ({"task": 1, "other": 1}, False)
    were_reset = await mails.live.sql("SELECT id, restarted_from FROM sys_invocation WHERE resets = 1")
    assert {row.get("restarted_from") for row in were_reset} == {None, other}
    assert task in {row["id"] for row in were_reset}


async def test_the_webhook_has_the_whole_reset_and_counts_what_remains(tmp_path, monkeypatch):
    monkeypatch.setattr(watch, "ROUND_SECONDS", 0.05)
    monkeypatch.setattr(announcer, "END_AFTER_MS", 0)
    monkeypatch.setattr(announcer, "ending_of", lambda *_, **__: announcer.Ending.WORKS)
    with receiving() as receiver:
        async with serving(tmp_path, {"alerts.webhook_url": receiver.url}) as mails:
            advised = command_in(announcer._begin_line(trouble()), "reset")
            stories = ["nothing", "restart 0 works", "restart 0, restart 0"]
            for story in stories:
                await mails.play(story, story)
            key = (pb.Trouble.FAILING, "", "mail/welcome")
            record = announcer.Record(key, at_ms=1, is_open=True, severity=pb.Finding.ERROR, end_line="")
            mails.live.node.administration.trouble_watch._announcer.merge([record], now_ms=1)
            await until(lambda: receiver.messages)
            assert "2 calls remain failed" in receiver.messages[0]
            assert len((await mails.run(*command_in(receiver.messages[0], "list"), "--json")).json["invocations"]) == 2
            mails.working = set(stories)
            await mails.run(*advised, "--yes")
            assert mails.sent == dict.fromkeys(stories, 1)


@pytest.mark.parametrize("handler", ["run", "h" * 30])
def test_long_names_leave_the_reset_whole_and_safe_to_paste(handler):
    long = trouble(handler, service="s" * 30, failed_step="f" * 40, previous_version="v" * 12, since_ms=10**12)
    command = as_command(long.repair)
    assert f"`{command}`" in announcer._message("shop", [long], [])
    assert not re.search(r"[<>&!$\\]", command)


@pytest.mark.parametrize(("handlers", "resets"), [(2, 1), (4, 0)])
def test_a_reset_takes_only_the_room_that_the_lines_of_other_handlers_leave(handlers, resets):
    failing = [trouble(f"handler{number}", failed_step="deliver", since_ms=10**12) for number in range(handlers)]
    message = announcer._message("shop", failing, [])
    assert message.count("mostly_failing:") == handlers
    assert message.count("--on auto`") == resets
    assert message.count(announcer.INSTEAD_OF_COMMAND) == handlers - resets
    assert len(message) <= 3_000


@pytest.mark.parametrize("verb", ["kill", "cancel"])
async def test_a_copy_that_is_withdrawn_before_it_runs_takes_nothing_over(mails, verb):
    [original] = await mails.play("ann", "nothing")
    assert (await mails.live.cli("services", "pause", "mail")).code == 0
    [copy] = (await mails.live.cli("invocations", "restart", original, "--json")).json["new_ids"].values()
    assert (await mails.live.cli("invocations", verb, copy)).code == 0
    await mails.run("services", "resume", "mail")
    assert (await mails.repair("ann"))[1] == {"ann": 1}


@pytest.mark.parametrize(("story", "warns"), [("works, restart 0 works", False), ("restart 0 works", True)])
async def test_only_the_restart_of_a_failed_run_warns_of_its_copy(mails, story, warns):
    original, _ = await mails.play("ann", story)
    assert (WARNING in (await mails.run("invocations", "restart", original)).err) == warns


def test_no_condition_keeps_its_line_out_of_the_message():
    assert "mostly_failing:" in announcer._message("shop", [trouble(failed_step="f" * 5_000)], [])


@pytest.mark.parametrize("verb", ["reset", "restart"])
@pytest.mark.parametrize("form", ["one", "detached", "ids", "filter", "json"])
async def test_an_explicit_selection_acts_and_warns(mails, verb, form):
    [bystander], (original, _) = await mails.play("bystander", "nothing"), await mails.play("ann", "restart 0 works")
    mails.working = {"ann", "bystander"}
    selection = {
        "one": [original],
        "detached": [original, "--detach"],
        "ids": [original, bystander],
        "filter": ["--service", "mail", "--yes"],
        "json": [original, "--json"],
    }[form]
    result = await mails.run("invocations", verb, *selection, who="bob")
    await until(lambda: mails.sent["ann"] == 2)
    assert (WARNING in result.err, WARNING in result.out) == (form != "json", form == "json")


async def test_the_warning_names_a_filter_that_skips_the_restarted_runs(mails):
    stories = ["nothing", "restart 0 works", "restart 0, restart 0", "restart 0, reset 0"]
    for story in stories:
        await mails.play(story, story)
    reset = ("invocations", "reset", "--service", "mail")
    warning = (await mails.run(*reset, "--dry-run")).err
    assert "work of 4 of" in warning
    mails.working = set(stories)
    await mails.run(*reset, *shlex.split(re.search("`(--where .*?)`", warning)[1]), "--yes")
    assert mails.sent == dict.fromkeys(stories, 1)


@pytest.mark.parametrize(
    ("story", "who", "warns"),
    [
        ("nothing", "ada", False),
        ("restart 0 works, purge 1", "ada", True),
        ("restart 0 works, purge 1, reuse", "ada", False),
        ("restart 0 works, purge 1", "eve", False),  # This token can't read the audit log.
        ("restart 0 works", "eve", True),
    ],
)
async def test_the_audit_log_warns_after_the_copy_is_gone(mails, story, who, warns):
    original, *_ = await mails.play("ann", story)
    assert (await mails.live.cli("invocations", "restart", original, "--keep-through", "99")).code
    preview = await mails.live.ok("POST", "/jobs/preview", {"action": "reset", "ids": [original]}, who)
    assert [WARNING in each for each in preview["warnings"]] == [True] * warns
    assert not await mails.live.sql("SELECT target FROM audit_log WHERE operation = 'AccessDenied'")


async def test_the_reset_of_a_failed_copy_warns_if_a_later_copy_has_succeeded(mails):
    _, copy, _ = await mails.play("ann", "restart 0, restart 0 works")
    assert WARNING in (await mails.run("invocations", "reset", copy, "--dry-run")).err


async def test_a_slow_look_up_does_not_block_a_reset(mails, monkeypatch):
    original, _ = await mails.play("ann", "restart 0")
    run = query.Queries.run

    async def hang(self, statement, *arguments, **options):
        if "restarted_from" in statement:
            await asyncio.Event().wait()
        return await run(self, statement, *arguments, **options)

    monkeypatch.setattr(query.Queries, "run", hang)
    monkeypatch.setattr(rpcs, "RESTARTED_SECONDS_MAX", 0.05)
    mails.working = {"ann"}
    assert UNKNOWN in (await mails.run("invocations", "reset", original)).err
    assert mails.sent == {"ann": 1}


async def test_the_reset_of_a_run_without_restarts_does_not_examine_those_of_others(mails, monkeypatch):
    await mails.play("ann", "restart 0")
    [other], run = await mails.play("bob", "nothing"), query.Queries.run

    async def hang(self, statement, *arguments, **options):
        if "RECURSIVE" in statement:
            await asyncio.Event().wait()
        return await run(self, statement, *arguments, **options)

    monkeypatch.setattr(query.Queries, "run", hang)
    assert not (await mails.run("invocations", "reset", other)).err


async def test_the_advice_on_failures_that_a_reset_leaves_out_takes_one_run_of_each(mails):
    stories = ["restart 0 works", "restart 0, restart 0", "restart 0, reset 0 works"]
    for story in stories:
        await mails.play(story, story)
    chosen = [await mails.send(user) for user in ("ann", "bob")]
    mails.working = {*stories, "ann", "bob"}
    warning = (await mails.run("invocations", "reset", *chosen)).err
    assert "leaves out 1 stored failure " in warning
    await mails.run(*command_in(warning, "reset"), "--yes")
    assert mails.sent == dict.fromkeys(mails.working, 1)


@pytest.mark.parametrize(("story", "scan_count"), [("reset 0", 3), ("restart 0, restart 1, reset 0", 4)])
async def test_the_scans_of_the_remedy_do_not_grow_with_the_restarts(mails, monkeypatch, story, scan_count):
    for number in range(10):
        await mails.play(str(number), story)
    scans, fetch = [], query._Query._fetch
    monkeypatch.setattr(query._Query, "_fetch", lambda *arguments: scans.append(arguments) or fetch(*arguments))
    [condition] = trouble().repair.filter.where
    rows = await mails.live.sql(f"SELECT id FROM sys_invocation WHERE earlier_run_of IS NULL AND {condition}")
    assert (len(rows), len(scans)) == (10, scan_count)


async def test_without_restarts_a_count_reads_the_rows_once(mails, monkeypatch):
    [original] = await mails.play("ann", "reset 0")
    scans, fetch = [], query._Query._fetch
    monkeypatch.setattr(query._Query, "_fetch", lambda *arguments: scans.append(arguments[2]) or fetch(*arguments))
    assert await count_failed_calls(mails.live.node.administration.queries, "") == {"mail/welcome": (1, 1)}
    assert [ROW_COUNT in columns for columns in scans] == [True, False]
    await mails.live.ok("POST", "/jobs/preview", {"action": "restart", "ids": [original]})
    assert not [columns for columns in scans if "restarted_from" in columns]


@pytest.mark.parametrize("handler", ["welcome", "run"])
def test_the_work_of_the_remedy_grows_in_proportion_to_the_restarts(monkeypatch, handler):
    def clock_readings(restarts):
        """SQLite reads the clock after a fixed number of its instructions."""
        failed = {"#": 1, "completion_result": "failure", "resets": 0, "target_handler_name": "welcome"}
        rows = [failed | {"id": f"a{n}", "invoked_by": "ingress", "created_at": 1} for n in range(restarts)]
        copy = failed | {"invoked_by": "restart_as_new", "created_at": 2}
        rows += [copy | {"id": f"b{n}", "restarted_from": f"a{n}"} for n in range(restarts)]
        clock = Mock(return_value=0)
        monkeypatch.setattr(engine, "time", Mock(monotonic=clock))
        statement = f"SELECT count(*) FROM sys_invocation WHERE id = 'b0' AND {not_restarted(handler)}"
        result = engine.run(statement, lambda _, columns, __: iter([[tuple(map(row.get, columns)) for row in rows]]), 1)
        assert result.rows == [(1,)]
        return clock.call_count

    assert clock_readings(2_000) < 5 * clock_readings(500)
