"""SQL over a running node, with the queries of operators, the web UI and Restate's CLI."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import random
import re
from collections import Counter
from types import SimpleNamespace

import nanoarrow as na
import pytest
from msgspec.msgpack import decode, encode
from nanoarrow.ipc import InputStream

from holdfast_cluster.admin.node_methods import MethodTable
from holdfast_cluster.admin.sql.columns import QueryError
from holdfast_cluster.admin.sql.dialect.translation import translate
from holdfast_cluster.admin.sql.engine import FullSortRequired, run
from holdfast_cluster.admin.sql.partition_reader import PartitionReader
from holdfast_cluster.admin.sql.scan.pages import Filter, Page, Scan
from holdfast_cluster.admin.sql.scan.values import time_text
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_cluster.core.routing.router import Router
from holdfast_partition_processor.model.ids import partition_key_of
from tests.cluster.sql.twins import Twins
from tests.waiting import eventually


def post(real, path, document, accept="application/json", **headers):
    connection = http.client.HTTPConnection("127.0.0.1", real.admin, timeout=20)
    body = json.dumps(document)
    connection.request("POST", path, body, {"accept": accept, "content-type": "application/json", **headers})
    answer = connection.getresponse()
    data = answer.read()
    connection.close()
    return answer.status, data


def rows(real, statement):
    status, body = post(real, "/query", {"query": statement})
    assert status == 200, body
    return json.loads(body)["rows"]


def refusal(real, statement):
    status, body = post(real, "/query", {"query": statement})
    assert status == 400, body
    return json.loads(body)["message"]


@pytest.fixture
def paused(real, key):
    """The id of a paused invocation whose failure message contains ``key``."""
    invocation_id = real.json("send", "greeter/give_up", json.dumps(key))["invocation_id"]
    eventually(
        lambda: rows(real, f"select 1 from sys_invocation where id = '{invocation_id}' and status = 'paused'"), ""
    )
    return invocation_id


@pytest.mark.discards_work
def test_an_invocation_is_found_by_its_id_with_its_failure(real, key, paused):
    (row,) = rows(real, f"select * from sys_invocation where id = '{paused}'")
    assert row["target"] == "greeter/give_up"
    assert row["last_failure"] == f"ValueError: {key}"
    assert (row["running_at"], row["completed_at"]) == (None, None)
    assert row["waiting_for"] == ["an operator to resume, cancel or kill it"]
    events = rows(real, f"select event_type, event_json from sys_journal_events where id = '{paused}'")
    assert [event["event_type"] for event in events] == ["TransientError", "Paused"]
    assert key in events[0]["event_json"]


def test_state_journal_and_a_join_of_both(real, key):
    real.done("call", f"counter/{key}/add", "5")
    (state,) = rows(real, f"select * from state where service_name = 'counter' and service_key = '{key}'")
    assert (state["key"], state["value_utf8"], state["value"]) == ("value", "5", "35")
    names = rows(
        real,
        "select j.index, j.entry_type, i.journal_size from sys_invocation i join sys_journal j on j.id = i.id "
        f"where i.target = 'counter/{key}/add' order by j.index",
    )
    assert [row["entry_type"] for row in names][:2] == ["Command: Input", "Command: GetEagerState"]
    assert {row["journal_size"] for row in names} == {len(names)}


def test_the_lock_holder_and_queue_of_an_object_are_listed(real, key):
    holder = real.json("send", f"desk/{key}/wait", '"a"')["invocation_id"]
    second = real.json("send", f"desk/{key}/wait", '"b"')["invocation_id"]
    assert rows(real, f"select acquired_by from sys_locks where lock_name = 'desk/{key}'") == [{"acquired_by": holder}]
    assert rows(real, f"select id from sys_inbox where service_name = 'desk' and service_key = '{key}'") == [
        {"id": second}
    ]
    for invocation_id in (second, holder):
        real.done("invocations", "kill", invocation_id)


@pytest.mark.discards_work
def test_times_compare_in_whatever_form_they_are_written(real, key, paused):
    (row,) = rows(real, f"select created_at from sys_invocation where id = '{paused}'")
    day = row["created_at"].partition("T")[0]
    for moment in (
        f"'{day}'",
        f"'{day} 00:00'",
        f"'{day}T00:00:00Z'",
        f"'{day}T01:00:00+02:00'",
        "now() - interval '5 minutes'",
        "now() - interval '5' minute",
        f"timestamp '{day} 00:00:00'",
        f"to_timestamp('{day}')",
    ):
        assert rows(real, f"select id from sys_invocation where id = '{paused}' and created_at > {moment}"), moment
        assert not rows(real, f"select id from sys_invocation where id = '{paused}' and created_at < {moment}"), moment


@pytest.mark.discards_work
def test_the_time_between_two_moments_is_in_seconds(real, paused):
    of = f"from sys_invocation i where id = '{paused}'"
    (row,) = rows(real, f"select modified_at - created_at as took, now() - i.created_at as age {of}")
    assert 0 <= row["took"] <= row["age"] < 600
    assert rows(real, f"select id {of} and i.modified_at - i.created_at < interval '10 minutes'")
    assert not rows(real, f"select id {of} and now() - created_at > interval '1' hour")
    assert rows(real, "select 7 - 5 as two") == [{"two": 2}]


def test_keys_that_look_like_numbers_or_hold_quotes_stay_strings(real):
    for key in ("0017", "it's", "2026-01-01T00:00:00Z", "ключ"):
        real.done("call", f"counter/{key}/add", "1")
        quoted = key.replace("'", "''")
        found = rows(real, f"select service_key from state where service_name = 'counter' and service_key = '{quoted}'")
        assert found == [{"service_key": key}]


@pytest.mark.parametrize(
    ("statement", "why"),
    [
        ("delete from state", "may not be modified"),
        ("create table t (a)", "only SELECT"),
        ("attach '/tmp/x' as x", "only SELECT"),
        ("pragma hard_heap_limit = 0", "only SELECT"),
        ("select load_extension('x')", "no such function"),
        ("select * from no_table", "there are audit_log, event_runs, events, inputs, jobs, limit_rules, limit_waits"),
        ("select 1; select 2", "one statement"),
        (
            "with recursive t(s) as (select 'x' union all select s || s from t) select max(s) from t",
            "too big|MiB",
        ),
        ("select nonsense", "nonsense"),
        ("", "empty"),
    ],
)
def test_an_invalid_statement_is_refused_with_the_reason(real, statement, why):
    assert re.search(why, refusal(real, statement))


@pytest.mark.discards_work
def test_arrow_has_the_types_that_restate_has(real, key, paused):
    statement = (
        "select id, created_at, retry_count, journal_size, journal_retention, suspended_waiting_for_completions, "
        "completed_at is null as open, count(*) as n "
        f"from sys_invocation where id = '{paused}' group by id"
    )
    status, body = post(real, "/query", {"query": statement}, accept="*/*")
    assert status == 200
    stream = na.ArrayStream(InputStream.from_readable(body))
    assert [str(field.type).rpartition(".")[2] for field in stream.schema.fields] == [
        "LARGE_STRING", "TIMESTAMP", "UINT64", "UINT32", "DURATION", "LIST", "BOOL", "INT64",
    ]  # fmt: skip
    (row,) = stream.read_all().to_pylist()
    assert row["id"] == paused
    assert row["open"] is True


def test_the_command_prints_tables_json_and_files_for_spreadsheets(real):
    key = "=1+1"
    real.done("call", f"counter/{key}/add", "5")
    statement = f"select service_key, value_length, value_utf8 from state where service_key = '{key}'"
    assert real.done("sql", statement).split()[-3:] == [key, "1", "5"]
    assert real.json("sql", statement) == {"rows": [{"service_key": key, "value_length": 1, "value_utf8": "5"}]}
    assert real.done("sql", statement, "--csv").splitlines()[1] == "'=1+1,1,5"


@pytest.mark.discards_work
def test_invocations_are_selected_by_a_condition(real, key, paused):
    listed = real.json(
        "invocations", "list", "--where", f"last_failure like '%{key}' -- a comment", "--status", "paused"
    )
    assert [item["id"] for item in listed["invocations"]] == [paused]
    assert real.cli("invocations", "list", "--where", "nonsense = 1").code == 2


@pytest.mark.parametrize(
    "statement",
    [
        "select id from sys_invocation where retry_count > 9000 order by created_at desc limit 5",
        "select id from sys_invocation where id in (select id from sys_invocation where retry_count > 9000)",
        "select id from sys_invocation where target in (select name from sys_service where revision > 9000)",
        "with n as (select id from sys_logs where 0) select id from sys_invocation where id in (select * from n)",
        "select id from sys_invocation where id in (select value from json_each('[]'))",
        "select i.id from sys_invocation i where i.id in (select id from sys_attributes where name = 'none' limit 3)",
    ],
)
def test_an_empty_set_gives_no_rows(real, statement):
    assert rows(real, statement) == []


def test_what_exists_only_for_restates_queries_is_null_or_empty(real):
    real.done("call", "greeter/greet", '"Ada"')
    counts = "select count(*) > 0 as found, count(vqueue_id) + count(invoked_by_subscription_id) as given"
    for table in ("sys_invocation", "sys_invocation_status"):
        assert rows(real, f"{counts} from {table}") == [{"found": True, "given": 0}]
    for table in ("sys_scheduler", "sys_vqueues", "sys_vqueue_meta", "sys_vqueue_entry_status"):
        assert rows(real, f"select * from {table}") == []


def test_values_keep_their_own_types_in_the_answer(real):
    assert rows(real, """select '{"a": "b"}' ->> 'a' as a""") == [{"a": "b"}]
    united = "select public from sys_service where name = 'counter' union all select "
    assert rows(real, united + "false") == [{"public": True}, {"public": False}]
    assert "needs boolean" in refusal(real, united + "5")


def test_partition_keys_are_unsigned(real, key):
    for number in range(24):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", real.http, timeout=20)) as connection:
            connection.request("POST", f"/counter/{key}-{number}/add", "1", {"content-type": "application/json"})
            assert connection.getresponse().status == 200
    of = f"from state where service_key like '{key}-%'"
    keys = [row["partition_key"] for row in rows(real, f"select partition_key {of} order by 1")]
    assert keys == sorted(partition_key_of("counter", f"{key}-{number}") for number in range(24))
    assert rows(real, f"select count(*) as n, max(partition_key) as last {of} and partition_key >= {keys[1]}") == [
        {"n": 23, "last": keys[-1]}
    ]


@pytest.mark.discards_work
def test_an_invalid_condition_kills_no_invocation(real, paused):
    for condition in ("created_at < 'yesterday'", "\"target_service\" != 'greeter'", "status <> 'failed'"):
        assert real.cli("invocations", "kill", "--where", f"id = '{paused}' AND {condition}", "--yes").code == 2
    assert rows(real, f"select status from sys_invocation where id = '{paused}'") == [{"status": "paused"}]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_command_reads_its_statement_from_a_file(real, tmp_path, encoding):
    path = tmp_path / "query.sql"
    path.write_bytes("-- a comment\r\nSELECT 'é\r\n' AS text;\r\n".encode(encoding))
    assert real.json("sql", f"@{path}") == {"rows": [{"text": "é\n"}]}


def test_the_command_names_a_file_that_it_cannot_read(real, tmp_path):
    (tmp_path / "latin.sql").write_bytes("SELECT 'é'".encode("latin-1"))
    (tmp_path / "wide.sql").write_bytes("SELECT 1".encode("utf-16-le"))
    for name, reason in (
        ("latin.sql", "save it as UTF-8"),
        ("wide.sql", "PowerShell"),
        ("missing.sql", "No such file"),
    ):
        done = real.cli("sql", f"@{tmp_path / name}")
        assert (done.code, reason in done.err) == (2, True), done.err


def test_a_page_of_another_origin_is_refused(real):
    status, _ = post(real, "/query", {"query": "select 1"}, origin="https://evil.example")
    assert status == 403


def test_scans_and_pages_survive_encoding():
    scan = Scan("state", ("key", "value"), (Filter("service_key", "=", ("a", b"b", 1, None)),), (b"group", b"sub"))
    assert decode(encode((3, scan)), type=tuple[int, Scan]) == (3, scan)
    page = Page([("key", b"\xff", 1, 1.5, None)], (b"", b"next"))
    assert decode(encode(page), type=Page) == page


# ---------------------------------------------------------------- shortcuts

PLAIN = [
    "SELECT target_service_name, status, count(*) n, max(created_at) FROM sys_invocation GROUP BY 1, 2 ORDER BY 1, 2",
    "SELECT count(*) FROM sys_invocation WHERE target LIKE 'counter/%' AND completion_result = 'success'",
    "SELECT service_name||'/'||service_key AS object, count(*) FROM state GROUP BY 1 HAVING count(*) >= 1 ORDER BY 1",
    "SELECT id, target||'!', attempt FROM sys_invocation i WHERE attempt<>9 ORDER BY i.created_at DESC, id LIMIT 5",
    "SELECT * FROM sys_invocation ORDER BY created_at, id LIMIT 2 OFFSET 1",
    "SELECT id FROM sys_invocation WHERE (target LIKE '%er/add%' OR target_service_name = 'counter' AND "
    "target_handler_name = 'add') AND created_at < '2999-01-01' ORDER BY created_at DESC, id LIMIT 3",
    "SELECT status, count(*) AS n FROM sys_invocation WHERE (target LIKE '%no such%' OR target = 'a') GROUP BY 1",
]


@pytest.mark.parametrize("statement", PLAIN)
def test_a_shortcut_gives_the_same_result_as_the_plain_statement(real, key, statement):
    for n in (1, 2, 3):
        real.done("call", f"counter/{key}/add", str(n))
    # A subquery disables the shortcuts.
    whole = re.sub(r"FROM (sys_invocation|state)", r"FROM (SELECT * FROM \1)", statement)
    assert re.search('"#"|UNION ALL', translate(statement, 0).sql)
    assert not re.search('"#"|UNION ALL', translate(whole, 0).sql)
    assert rows(real, statement) == rows(real, whole)


# ---------------------------------------------------------------- the newest


@pytest.mark.discards_work
def test_the_newest_are_the_same_as_after_sorting_all(real, key):
    """The invocations start in every way: called, delayed, queued on an object, called by a handler, and restarted."""
    real.json("send", "greeter/greet", '"a"', "--delay", "1h")
    held = [real.json("send", f"desk/{key}/wait", '"a"')["invocation_id"] for _ in range(2)]
    real.done("call", f"counter/{key}/add", "1")
    real.done("invocations", "kill", held[0])
    real.done("invocations", "restart", held[0])
    newest = "select * from sys_invocation"
    every = rows(real, newest)
    every.sort(key=lambda row: row["id"])
    every.sort(key=lambda row: row["created_at"], reverse=True)
    assert rows(real, f"{newest} order by created_at desc, id limit 7") == every[:7]
    assert rows(real, f"{newest} order by created_at desc, id limit 3 offset 2") == every[2:5]
    assert rows(real, f"{newest} where status = 'scheduled' order by created_at desc, id limit 100") == [
        row for row in every if row["status"] == "scheduled"
    ]
    for column in ("status", "completion_result", "target_service_name", "invoked_by", "attempt"):
        counts = Counter((row[column], row["status"]) for row in every)
        for value in {row[column] for row in every if row[column] is not None}:
            quoted = value if isinstance(value, int) else f"'{value}'"
            alike = rows(real, f"select id from sys_invocation where {column} = {quoted} and attempt < 99 order by id")
            assert [row["id"] for row in alike] == sorted(row["id"] for row in every if row[column] == value)
            counted = rows(
                real, f"select status, count(*) as n from sys_invocation where {column} = {quoted} group by 1"
            )
            assert {row["status"]: row["n"] for row in counted} == {
                status: n for (group, status), n in counts.items() if group == value
            }
    after = every[4]["created_at"]
    assert rows(real, f"select count(*) as n from sys_invocation where created_at > '{after}'") == [
        {"n": sum(row["created_at"] > after for row in every)}
    ]
    joined = (
        "select i.id, (select count(*) from sys_journal j where j.id = i.id) > 0 as begun from sys_invocation i "
        "left join sys_inbox q on q.id = i.id order by i.created_at desc, i.id limit 4"
    )
    assert rows(real, joined) == [{"id": row["id"], "begun": True} for row in every[:4]]
    for row in every:
        if row["target"] == f"desk/{key}/wait" and row["status"] != "completed":
            real.done("invocations", "kill", row["id"])


class Invocations:
    """A fake table of ``count`` invocations, of which the ``known`` newest are in the list of recent invocations."""

    def __init__(self, count, known):
        self.rows = [(f"inv_{number:04}", time_text(1_000 + number // 3), number % 2) for number in range(count)]
        self.rows.sort(key=lambda row: row[0])
        self.rows.sort(key=lambda row: row[1], reverse=True)
        self.known = known
        self.fetched = 0

    def fetch(self, table, columns, filters):
        places = [("id", "created_at", "attempt").index(name) for name in columns]
        wanted = [set(item.values) for item in filters if item.column == "id"]
        found = [row for row in self.rows if all(row[0] in ids for ids in wanted)]
        self.fetched += len(found)
        yield [tuple([row[place] for place in places]) for row in found]

    def ask(self, rest):
        return run(f"select id from sys_invocation {rest}", self.fetch, 10, newest=self.newest).rows

    def newest(self, table, filters, skipped, oldest):
        return 0, self.ids(sorted(self.rows, key=lambda row: (row[1], row[0])) if oldest else self.rows)

    def ids(self, ordered):
        yield from (row[0] for row in ordered[: self.known])
        if self.known < len(self.rows):
            raise FullSortRequired


@pytest.mark.parametrize("known", [0, 150, 400])
def test_the_list_of_recent_invocations_does_not_change_results(known):
    there = Invocations(400, known)
    for rest, among in (
        ("order by created_at desc limit 5", there.rows[:5]),
        ("order by created_at desc, id limit 5 offset 148", there.rows[148:153]),
        ("where attempt = 1 order by created_at desc, id limit 399", [row for row in there.rows if row[2] == 1]),
        ("order by created_at, id limit 5", sorted(there.rows, key=lambda row: (row[1], row[0]))[:5]),
        (
            "where id in ('inv_0007', 'inv_0009') order by created_at desc limit 1",
            [row for row in there.rows if row[0] == "inv_0009"],
        ),
        ("order by created_at desc, id desc limit 2", sorted(there.rows, key=lambda r: (r[1], r[0]), reverse=True)[:2]),
    ):
        assert there.ask(rest) == [(row[0],) for row in among], rest


async def test_listing_recent_invocations_does_not_wait_for_a_leader():
    """The scan that follows waits for the leader, so waiting here would double the delay."""
    reader = PartitionReader(
        SimpleNamespace(router=Router(2, alone=False), processors={}, stalled={}, methods=MethodTable())
    )
    with pytest.raises(Unavailable):
        await asyncio.wait_for(reader.newest(5), 1)
    reader.close()


def test_the_newest_are_found_without_reading_all():
    there = Invocations(4_000, 2_000)
    there.ask("order by created_at desc limit 50")
    assert there.fetched <= 300


@pytest.fixture(scope="module")
def twins():
    invocations = [
        {
            "id": f"inv_{number:03}",
            "created_at": time_text(1_000 * (1 + number // 3)),
            "completed_at": time_text(1_000 * number + 2_500) if number % 4 else None,
            "status": ("paused", "running", "completed")[number % 3],
            "attempt": number % 5,
            "invoked_by_target": "shop/buy" if number % 7 == 0 else None,
            "target_service_key": str(number % 4),
            "completion_retention": 3_600_000,
            "attributes": json.dumps({"n": number % 3 + 5}) if number % 2 else None,
        }
        for number in range(60)
    ]
    state = [
        {"service_name": f"s{service}", "service_key": f"k{key}", "key": name}
        for service in range(3)
        for key in range(3)
        for name in "ab"
    ]
    logs = [{"id": f"inv_{number % 3:03}", "level": ("info", "error")[number % 2]} for number in range(20)]
    attributes = [
        {"id": row["id"], "name": "n", "value": str(json.loads(row["attributes"])["n"])}
        for row in invocations
        if row["attributes"]
    ]
    twins = Twins(sys_invocation=invocations, state=state, sys_logs=logs, sys_attributes=attributes)
    yield twins
    twins.plain.close()


@pytest.mark.parametrize(
    "statement",
    [
        "select status from sys_invocation where id = 'inv_003' or status = 'paused' order by 1",
        "select count(*) from sys_invocation where id = 'inv_004' or attempt = 2",
        "select key from state where (service_name = 's1' and service_key = 'k1') or service_key = 'k0' order by 1",
        "select level from sys_logs where id = 'inv_001' or level = 'error' order by 1",
        "select l.level, i.id from sys_logs l right join sys_invocation i using (id) order by 1 nulls last, 2",
        "select l.level, i.id from sys_invocation i full join sys_logs l on l.id = i.id and status < 'r' "
        "order by 1 nulls last, 2 nulls last",
    ],
)
def test_rows_that_are_found_in_several_ways_come_once_each(twins, statement):
    assert twins.ask(statement) == twins.plain.execute(statement).fetchall()


@pytest.mark.parametrize(
    "condition",
    [
        "target_service_key = 2",
        "target_service_key in (1, '2')",
        "attempt = '3'",
        "attempt > '3'",
        "created_at = null",
        "created_at = (select completed_at from sys_invocation where id = 'inv_000')",
        "created_at > '1970-01-01'",
        "created_at > '0500-01-01'",
        "attempt > -9223372036854775808 and attempt = 1",
        "attributes ->> '$.n' = 7",
        "1 + attributes ->> 'n' = 7",
        "(attributes ->> 'n' = 7) = 0",
        "case when attempt > 0 and attributes ->> 'n' = 7 and 1 then false else true end",
        "(attempt = 1 or (attributes ->> 'n' = 7)) and status is not null",
    ],
)
def test_a_condition_selects_what_it_does_in_plain_sqlite(twins, condition):
    for statement in (
        f"select id from sys_invocation where {condition} order by id",
        f"select id from sys_invocation where {condition} order by created_at desc, id limit 3 offset 1",
    ):
        assert twins.ask(statement) == twins.plain.execute(statement).fetchall()


@pytest.mark.parametrize(
    "statement",
    [
        "select id, attempt status from sys_invocation order by status, id limit 5",
        'select id, attempt as "status" from sys_invocation order by status, id limit 5',
        "select id, attempt + 1 as n from sys_invocation where n > 4 order by id limit 5",
        "select max(1, count(*), 2) from sys_invocation",
    ],
)
def test_a_shortcut_leaves_names_and_expressions_as_they_are(twins, statement):
    assert twins.ask(statement) == twins.plain.execute(statement).fetchall()


@pytest.mark.parametrize(
    "moment", ["'1970-01-01 00:00:09'", "timestamp '1970-01-01T02:00:09+02:00'", "to_timestamp(9)"]
)
@pytest.mark.parametrize(
    "condition",
    [
        "created_at > {} or status like 'p%'",
        "not {} < i.created_at",
        "created_at <> {}",
        "created_at is not {}",
        "created_at in ('2999-01-01', {})",
        "created_at not between {0} and {0}",
        "coalesce(completed_at, created_at) >= {}",
        "id in (select id from (select id, max(created_at) as last from sys_invocation group by 1) where last = {})",
    ],
)
def test_any_form_of_a_time_compares_wherever_it_stands(twins, condition, moment):
    statement = f"select id from sys_invocation i where {condition} order by id"
    expected = twins.plain.execute(statement.format(f"'{time_text(9_000)}'")).fetchall()
    assert twins.ask(statement.format(moment)) == expected


@pytest.mark.parametrize(
    "expression",
    [
        "now() - 3600",
        "created_at + 60",
        "unixepoch() - created_at",
        "avg(created_at)",
        "2 * completed_at - created_at",
        "completed_at - created_at / 60",
        "1 + completed_at - created_at",
        "now() - interval '5'",
        "created_at > interval '1 hour'",
    ],
)
def test_arithmetic_that_sqlite_would_apply_to_the_year_of_a_time_is_refused(twins, expression):
    with pytest.raises(QueryError, match="INTERVAL"):
        twins.ask(f"select {expression} from sys_invocation")


def test_a_key_is_found_in_all_scopes_that_are_asked_for(real, key):
    scopes = [f"s{number}" for number in range(8)]
    for scope in scopes:
        connection = http.client.HTTPConnection("127.0.0.1", real.http, timeout=20)
        path = f"/restate/scope/{scope}/call/counter/{key}/add"
        connection.request("POST", path, "1", {"content-type": "application/json"})
        assert connection.getresponse().status == 200
        connection.close()
    of_key = f"state where service_name = 'counter' and service_key = '{key}'"
    for source, expected in (
        (f"sys_invocation where target_service_name = 'counter' and target_service_key = '{key}'", scopes),
        (f"{of_key} and scope is not null", scopes),
        (f"{of_key} and scope in ('s1', 's2')", ["s1", "s2"]),
        (f"{of_key} and scope is null", []),
    ):
        assert [row["scope"] for row in rows(real, f"select scope from {source} order by 1")] == expected, source


@pytest.mark.discards_work
def test_a_lock_names_its_scope(real, key):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", real.http, timeout=20)) as connection:
        connection.request(
            "POST", f"/restate/scope/acme/send/desk/{key}/wait", '"a"', {"content-type": "application/json"}
        )
        assert connection.getresponse().status == 202
    assert rows(real, f"select scope from sys_locks where lock_name = 'desk/{key}'") == [{"scope": "acme"}]


def test_random_statements_give_the_same_results_as_plain_sqlite(twins):
    drawn, moment = random.Random(1), time_text(9_000)
    conditions = [
        *("id = 'inv_021'", "id in ('inv_002', 'inv_035')", "status = 'paused'", "attempt > 2", "attempt <> 1"),
        *("invoked_by_target = 'shop/buy'", "completed_at is null", f"created_at >= '{moment}'"),
        *(f"(created_at, id) > ('{moment}', 'inv_025')", f"(created_at, id) < ('{moment}', 'inv_025')"),
    ]
    for _ in range(500):
        where = drawn.choice(("{}", "{} and {}", "{} or {}", "({} or {}) and {}")).format(*drawn.sample(conditions, 3))
        order = f"created_at {drawn.choice(('asc', 'desc'))}, id limit 4 offset {drawn.choice((0, 1, 5))}"
        statement = f"select id from sys_invocation where {where} order by {order}"
        assert twins.ask(statement) == twins.plain.execute(statement).fetchall(), statement


@pytest.mark.parametrize(
    ("difference", "seconds"),
    [
        ("completed_at - created_at", 5.5),
        ('"completed_at" - i."created_at"', 5.5),
        ("max(completed_at) - min(i.created_at)", 5.5),
        ("coalesce(completed_at, now()) - created_at", 5.5),
        ("2 * (completed_at - created_at) - 1", 10),
        ("(completed_at) - (select min(created_at) from sys_invocation)", 6.5),
        ("completed_at - date_trunc('minute', created_at)", 7.5),
        ("completed_at - timestamp '1970-01-01'", 7.5),
        ("max(completed_at - created_at) - min(completed_at - created_at)", 0),
        ("completed_at - created_at > interval '5400 milliseconds'", 1),
        ("count(completed_at) - count(created_at)", 0),
        ("(select b - a from (select i.created_at a, i.completed_at as b from state limit 1))", 5.5),
        ("1 + (completed_at - created_at) - 2", 4.5),
        ("completed_at - created_at - interval '1 second' * 2", 3.5),
        ("now() - (now() - interval '1 week')", 604_800),
        ("now() - interval '-500 milliseconds' - now()", 0.5),
        ("completion_retention between interval '59 minutes' and interval '61' minute", 1),
        ("(completed_at - created_at) > 5 and coalesce(next_retry_at, 0) = 0", 1),
        ("(now() - interval '1 hour' - now()) < 5", 1),
        ("date(created_at) = '1970-01-01'", 1),
    ],
)
def test_any_two_times_are_subtracted_in_seconds(twins, difference, seconds):
    assert twins.ask(f"select {difference} from sys_invocation i where id = 'inv_005'") == [(seconds,)]


def test_functions_of_restates_sql_engine_are_supported():
    def answer(statement):
        return run(statement, lambda *_: iter(()), 10).rows

    assert answer("select date_trunc('hour', '2026-01-31 08:15:30')") == [("2026-01-31T08:00:00.000Z",)]
    assert answer("select date_trunc('month', null)") == [(None,)]
    with pytest.raises(QueryError, match="'soon' is not a time"):
        answer("select date_trunc('month', 'soon')")
    assert answer("select date_part('year', '2026-01-31'), date_part('minute', '2026-01-31 08:15:30')") == [(2026, 15)]
    assert answer("select starts_with('S/echo', 'S/'), split_part('S/echo', '/', 2), split_part('S', '/', 2)") == [
        (1, "echo", "")
    ]
    assert answer("select starts_with(cast(x'6162' as text), 'a'), hex(x'6162')") == [(1, "6162")]
    assert answer("DESCRIBE state;")[0] == answer("show columns from state")[0] == ("partition_key", "UInt64", "YES")
