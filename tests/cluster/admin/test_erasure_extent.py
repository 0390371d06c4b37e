"""What an erasure takes, what it leaves to others, and what it says about that."""

import re

import pytest

from holdfast import Context, Endpoint, Event, Limit, ObjectContext, Service, TerminalError, VirtualObject
from holdfast_cluster.admin.erasure import deletion, rpcs, staying, survey
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import OWNERS_FORMAT
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_partition_processor.tables.store_file import FILE_TABLES
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.admin.live_node import live_node
from tests.cluster.admin.test_erasure_at_random import invocations, rows_with, settle
from tests.waiting import until

ADA = {"service": "member", "key": "ada-1"}
member, club, locker = VirtualObject("member"), Service("club"), VirtualObject("locker")
joined, shipped = Event("joined", str), Event("shipped", str)


@club.handler
async def print_card(ctx: Context, text: str) -> None: ...


@club.handler
async def enrol(ctx: Context, text: str) -> None:
    await ctx.call(print_card, text)


@club.handler
async def reject(ctx: Context, text: str) -> None:
    raise TerminalError("no")


@club.handler(journal_retention=0, idempotency_retention=0)
async def forward(ctx: Context, text: str) -> None:
    ctx.send(reject, text)


@club.handler(on=joined)
async def greet(ctx: Context, text: str) -> None: ...


@club.handler(on=shipped)
async def track(ctx: Context, text: str) -> None: ...


@club.handler(limit=Limit(1, "each:{input}", rate="10/h"))
async def throttled(ctx: Context, key: str) -> None: ...


@member.handler
async def apply(ctx: ObjectContext, text: str) -> None:
    await ctx.call(enrol, text, idempotency_key="family")


@member.handler
async def follow(ctx: ObjectContext, text: str) -> None:
    await ctx.attach(enrol, idempotency_key="family")


@member.handler(journal_retention=0)
async def complain(ctx: ObjectContext, text: str) -> None:
    ctx.send(forward, text, idempotency_key=text)


@member.handler(on=joined)
async def join(ctx: ObjectContext, text: str) -> None: ...


@member.handler
async def announce(ctx: ObjectContext, key: str) -> None:
    await ctx.publish(Event("noted", str)[key], "text")


@club.handler(batch=2, max_wait="1h")
async def enrol_all(ctx: Context, texts: list[str]) -> None:
    for text in texts:
        await ctx.call(enrol, text, idempotency_key=text)


@member.handler
async def queue(ctx: ObjectContext, text: str) -> None:
    ctx.send(enrol_all, text)


@locker.handler
async def assign(ctx: ObjectContext, text: str) -> None:
    await ctx.call(enrol, text)


@member.handler
async def rent(ctx: ObjectContext, text: str) -> None:
    await ctx.call(assign["hall"], text)


@pytest.fixture
async def live(tmp_path):
    async with (
        live_node(tmp_path, has_app=False) as node,
        Endpoint([member, club, locker]).running("127.0.0.1:0") as port,
    ):
        await node.node.deployment_admin.register(f"127.0.0.1:{port}")
        yield node


async def call(live, path, text="text", **headers):
    await live.ok("POST", path, text, port=live.node.http.port, headers=headers)


def handlers(live):
    tables = (each.storage for each in live.node.processors.values())
    return sorted(row.target.handler for each in tables for _, row in each.scan(t.INVOCATIONS, b""))


def ids_of(live, *names):
    return {encode_invocation_id(id) for id, row in invocations(live).items() if row.target.handler in names}


async def named_ids(live, **options):
    return set(re.findall(r"inv_\w+", str((await live.ok("POST", "/erasures", ADA | options))["not_erased"])))


async def purge(live, ids, *options):
    assert (await live.cli("invocations", "purge", *ids, *options, "--yes")).code == 0


def test_each_table_declares_an_erasure_that_can_reach_its_rows():
    by_invocation = (t.Division.SUB_SORTABLE, t.Division.GROUP_SORTABLE)
    for table in FILE_TABLES:
        assert isinstance(table.erasure, t.Erasure), table.name
        assert (table in survey.SURVEYED) == (table.erasure in (t.Erasure.SEARCHED, t.Erasure.NAMED)), table.name
        if table.erasure is t.Erasure.WITH_INVOCATION:
            assert table.division in by_invocation, table.name
        if table.division is t.Division.GROUP_OBJECT:  # Its groups contain the key.
            assert table.erasure in (t.Erasure.WITH_KEY, t.Erasure.TRANSIENT), table.name


async def test_a_failed_call_is_found_after_all_its_callers_are_gone(live):
    for key in ("ada-1", "bob-1"):
        await call(live, f"/member/{key}/complain", f"complaint of {key}")
    await until(lambda: handlers(live) == ["reject"] * 2 and set(live.statuses()) == {"COMPLETED"})
    assert (await live.ok("POST", "/erasures", ADA))["calls"] == 1
    assert (bool(rows_with(live, "of ada-1")), bool(rows_with(live, "of bob-1"))) == (False, True)


@pytest.mark.parametrize(
    ("path", "is_kept"),
    [
        ("/member/ada-1/apply", False),
        ("/member/bob-1/apply", True),
        ("/member/bob-1/follow", True),
        ("/club/enrol", True),
    ],
)
async def test_a_call_stays_with_its_own_calls_if_somebody_else_has_used_its_idempotency_key(live, path, is_kept):
    await call(live, "/member/ada-1/apply")
    await call(live, path, **{"idempotency-key": "family"})
    for _ in range(2):
        named = (await live.ok("POST", "/erasures", ADA))["not_erased"]
        assert ["club/enrol" in each for each in named] == [True] * is_kept
        assert ("enrol" in handlers(live), "print_card" in handlers(live)) == (is_kept, is_kept)


async def test_a_call_that_is_shared_during_the_erasure_stays(live, monkeypatch):
    async def delete_after_a_call(router, found):
        await call(live, "/member/bob-1/apply")
        await deletion.delete(router, found)

    await call(live, "/member/ada-1/apply")
    monkeypatch.setattr(rpcs, "delete", delete_after_a_call)
    assert ((await live.request("POST", "/erasures", ADA))[0], "enrol" in handlers(live)) == (409, True)


async def test_the_subscribers_of_its_events_go_and_other_events_are_named(live):
    for event in ("joined", "shipped"):
        await call(live, f"/holdfast/events/{event}/ada-1", f"ada has {event}")
    await call(live, "/member/ada-1/announce", "order-7")
    await live.until_completed(4)
    named = (await live.ok("POST", "/erasures", ADA))["not_erased"]
    assert (handlers(live), bool(rows_with(live, "ada has joined"))) == (["track"], False)
    expected = "club/track", "the events shipped", "the events noted", "member/announce"
    assert [sum(text in each for each in named) for text in expected] == [1, 1, 1, 1]
    assert any("can't be checked again" in each for each in (await live.ok("POST", "/erasures", ADA))["not_erased"])


async def test_an_event_stays_if_a_namesake_in_another_scope_may_need_it(live):
    for scope in ("acme", "globex"):
        await call(live, f"/restate/scope/{scope}/call/member/ada-1/announce", "ada-1")
    [named] = (await live.ok("POST", "/erasures", ADA | {"key": "\x1facme\x1fada-1"}))["not_erased"]
    assert ("noted" in named, len(await live.sql("SELECT name FROM events"))) == (True, 2)


async def test_it_raises_the_format_of_old_tables_before_it_searches_them(live):
    for processor in live.node.processors.values():  # As in an idle node that was just upgraded.
        processor.storage.put(t.META, b"", t.FORMAT, OWNERS_FORMAT - 1)
        processor._machine._format = OWNERS_FORMAT - 1
    assert (await live.ok("POST", "/erasures", ADA | {"dry_run": True}))["not_erased"] == []
    assert {each.storage.get(t.META, b"", t.FORMAT) for each in live.node.processors.values()} == {FORMAT_VERSION}


@pytest.mark.parametrize("keys", [("ada-1", "bob-1"), ("bob-1", "ada-1")])
@pytest.mark.parametrize("is_batch_gone", [False, True])
async def test_the_calls_of_a_shared_batch_stay_and_are_named_until_they_are_gone(live, keys, is_batch_gone):
    for key in keys:
        await call(live, f"/member/{key}/queue", f"form of {key}")
        await until(lambda: "enrol_all" in handlers(live))
    await live.until_completed(9)
    [batch] = (encode_invocation_id(id) for id, row in invocations(live).items() if row.flow and row.flow.is_batch)
    calls, indirect = ids_of(live, "enrol"), ids_of(live, "print_card")
    if not is_batch_gone:
        assert [await named_ids(live), await named_ids(live)] == [{batch} | calls | indirect] * 2
    await purge(live, [batch])
    assert [await named_ids(live), await named_ids(live)] == [calls | indirect] * 2
    await purge(live, calls)
    assert [await named_ids(live), await named_ids(live)] == [indirect] * 2
    await purge(live, indirect)
    await settle(live)
    assert ((await live.ok("POST", "/erasures", ADA))["not_erased"], rows_with(live, "of ada-1")) == ([], {})


async def test_it_gives_the_ids_of_its_calls_of_another_key_and_of_what_those_have_called(live, monkeypatch):
    await call(live, "/member/bob-1/rent", "form of bob-1")
    of_bob = ids_of(live, "assign", "enrol", "print_card")
    for _ in range(6):
        await call(live, "/member/ada-1/rent", "form of ada-1")
    direct, calls = ids_of(live, "assign") - of_bob, ids_of(live, "enrol", "print_card") - of_bob
    assert len(await named_ids(live, dry_run=True) & direct) == 5
    with monkeypatch.context() as small:
        small.setattr(rpcs, "IDS_MAX", 8)
        [place] = (await live.ok("POST", "/erasures", ADA | {"dry_run": True}))["places"]
    assert (len(place["invocation_ids"]), len(place["call_ids"]), place["call_count"]) == (6, 2, 12)
    for option in ("--dry-run", "--yes", "--yes"):
        [place] = (await live.cli("erase", "member", "ada-1", option, "--json")).json["places"]
        assert (set(place["invocation_ids"]), set(place["call_ids"])) == (direct, calls)
    await purge(live, direct)
    [place] = (await live.ok("POST", "/erasures", ADA))["places"]
    await purge(live, place["call_ids"])
    await settle(live)
    assert (rows_with(live, "of ada-1"), ids_of(live, "assign", "enrol", "print_card")) == ({}, of_bob)


async def test_it_says_where_it_has_stopped_following_calls_and_where_it_cannot_remember_them(live, monkeypatch):
    await call(live, "/member/ada-1/rent")
    with monkeypatch.context() as short:
        short.setattr(deletion, "STAYING_DEPTH_MAX", 1)
        _, cut = (await live.ok("POST", "/erasures", ADA | {"dry_run": True}))["places"]
    assert set(cut["invocation_ids"]) == ids_of(live, "enrol")
    monkeypatch.setattr(staying, "LEFT_IDS_MAX", 1)
    first = await live.ok("POST", "/erasures", ADA)
    await purge(live, ids_of(live, "assign", "enrol"))
    assert first["id"] in (await live.ok("POST", "/erasures", ADA))["not_erased"][-1]


async def test_it_says_what_a_purge_of_the_journal_has_left_of_a_shared_call(live):
    for key in ("ada-1", "bob-1"):
        await call(live, f"/member/{key}/apply")
    [before] = (await live.ok("POST", "/erasures", ADA))["not_erased"]
    await purge(live, ids_of(live, "enrol"), "--journal-only")
    [after] = (await live.ok("POST", "/erasures", ADA))["not_erased"]
    assert ["result" in each and "without --journal-only" in each for each in (before, after)] == [False, True]
    await purge(live, ids_of(live, "enrol"))
    assert (await live.ok("POST", "/erasures", ADA))["not_erased"] == []


async def test_the_last_line_claims_only_the_deleted_rows_and_counts_what_names_the_key(live):
    await call(live, "/club/throttled", "ada-12")
    erase = "erase", "member", "ada-1", "--yes", "--wait", "1m"
    said = (await live.cli(*erase)).out
    assert ("the last copy" in said, "not erased" in said, "holdfast_transactions" in said) == (False, False, True)
    assert "not searched" in said.splitlines()[-1]

    await call(live, "/club/throttled", "ada-1")
    assert (await live.cli("limits", "set", "vip:ada-1", "--at-once", "5")).code == 0
    assert (await live.cli("schedules", "create", "yearly", "club/enrol", '"ada-1"', "--every", "365d")).code == 0
    said = (await live.cli(*erase)).out
    expected = "the limit each:ada-1", "the rule for the limit vip:ada-1", "the schedule yearly", "the audit log"
    assert ([text for text in expected if text not in said], "not erased" in said.splitlines()[-1]) == ([], True)
