"""Schedules by command line and REST on a real node."""

from __future__ import annotations

import http.client
import json
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from tests.cluster.real_node import RealNode
from tests.waiting import eventually

DAILY = ("--cron", "0 7 * * mon-fri", "--time-zone", "Europe/Berlin")


@pytest.fixture
def name(real: RealNode, key: str) -> str:
    """A schedule that is not due soon."""
    created = real.json("schedules", "create", key, "greeter/greet", '"Ada"', "--cron", "0 0 29 2 *")
    assert created["name"] == key
    return key


def test_a_schedule_is_created_run_paused_resumed_and_deleted(real: RealNode, name: str) -> None:
    assert name in real.done("schedules", "list")
    assert real.json("schedules", "next", name, "--count", "2")["next"] == [
        "2028-02-29T00:00:00Z",
        "2032-02-29T00:00:00Z",
    ]
    run = real.json("schedules", "run-now", name)
    assert real.json("invocations", "attach", run["invocation_id"])["value"] == "Hello Ada"
    eventually(lambda: real.json("schedules", "describe", name)["running_invocation_id"] is None, "it ends")
    described = real.json("schedules", "describe", name)
    assert (described["started"], described["failed"]) == (1, 0)
    assert described["last_invocation_id"] == run["invocation_id"]
    shown = real.json("invocations", "describe", run["invocation_id"])["invocation"]
    assert (shown["invoked_by"], shown["invoked_by_id"]) == ("schedule", name)

    assert real.json("schedules", "pause", name) == {"dry_run": False, "paused": [name]}
    assert real.json("schedules", "describe", name)["next"] == []
    real.done("schedules", "resume", name)
    assert len(real.json("schedules", "describe", name)["next"]) == 5
    real.done("schedules", "delete", name, "--yes")
    assert real.cli("schedules", "describe", name).code == 3


@pytest.mark.discards_work
def test_a_listing_shows_the_target_recurrence_and_runs_of_a_schedule(real: RealNode, name: str) -> None:
    real.done("schedules", "pause", name)
    header, *rows = (" ".join(line.split()) for line in real.done("schedules", "list").splitlines())
    assert header == "name target when next runs last run"
    assert f"{name} greeter/greet 0 0 29 2 * UTC paused 0" in rows


@pytest.mark.discards_work
def test_a_listing_for_a_service_has_only_its_schedules(real: RealNode, name: str) -> None:
    assert [name in real.done("schedules", "list", "--service", each) for each in ("greeter", "counter")] == [
        True,
        False,
    ]


def test_a_dry_run_creates_no_schedule(real: RealNode, key: str) -> None:
    real.done("schedules", "create", key, "greeter/greet", '"Ada"', *DAILY, "--dry-run")
    assert real.cli("schedules", "describe", key).code == 3


def test_due_runs_start_and_appear_in_sql(real: RealNode, key: str) -> None:
    real.done("schedules", "create", key, "greeter/greet", '"Ada"', "--every", "1s")
    query = f"SELECT target, last_failure FROM schedules WHERE name = '{key}' AND started > 1 AND failed = 0"
    rows = eventually(lambda: real.json("sql", query)["rows"], "it runs twice")
    assert "greeter/greet" in json.dumps(rows)
    real.done("schedules", "delete", key, "--yes")


@pytest.mark.discards_work
def test_backfill_runs_past_due_times(real: RealNode, key: str) -> None:
    real.done("schedules", "create", key, "greeter/greet", '"Ada"', *DAILY)
    period = ("--from", "2026-11-02", "--until", "2026-11-06")  # --until includes the whole day.
    preview = real.json("schedules", "backfill", key, *period, "--dry-run")
    assert preview["due"] == [f"2026-11-0{day}T06:00:00Z" for day in range(2, 7)]
    assert real.json("schedules", "backfill", key, *period)["due"] == preview["due"]
    eventually(lambda: real.json("schedules", "describe", key)["started"] == 5, "one after the other")
    repeated = real.cli("schedules", "backfill", key, *period)
    assert (repeated.code, repeated.out, "left out 5 of 5" in repeated.err) == (0, "", True), repeated
    assert real.json("schedules", "backfill", key, *period, "--again", "--dry-run")["due"] == preview["due"]
    assert "was not due" in real.cli("schedules", "backfill", key, "--from", "2026-11-07", "--until", "2026-11-08").err
    today = datetime.now(UTC).date()  # A period may end on a day that is not over yet.
    period = ("--from", str(today - timedelta(days=7)), "--until", str(today))
    assert len(real.json("schedules", "backfill", key, *period, "--dry-run")["due"]) >= 4


@pytest.mark.discards_work
def test_backfill_of_a_paused_schedule_explains_that_runs_are_queued(real: RealNode, name: str) -> None:
    real.done("schedules", "pause", name)
    result = real.cli("schedules", "backfill", name, "--from", "2016-01-01", "--until", "2025-01-01")
    assert (result.code, "start when it is resumed" in result.err) == (0, True), result
    eventually(lambda: real.json("schedules", "describe", name)["running_invocation_id"] is None, "the first one ends")
    assert real.json("schedules", "describe", name)["started"] == 1
    real.done("schedules", "resume", name)
    eventually(lambda: real.json("schedules", "describe", name)["started"] == 3, "the others follow")


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("greeter/greet", '"x"', "--cron", "0 0 7 * * *"), 2, "has 6 fields, five are needed"),
        (("greeter/greet", '"x"', "--every", "5 minuets"), 2, "every: '5 minuets' is not a duration"),
        (("greeter/greet", '"x"', "--cron", "@daily", "--time-zone", "Berlin"), 2, "did you mean Europe/Berlin?"),
        (("greeter/greet", '"x"', "--every", "1d", "--time-zone", "Asia/Tokyo"), 2, "cannot follow the time zone"),
        (("greeter/greet", '"x"', "--cron", "0 0 */45 * *"), 2, "use every 45 d instead"),
        (("greeter/greet", '"x"'), 2, "needs a cron line"),
        (("greeter/greet", '"x"', "--every", "0s"), 2, "an interval above zero"),
        (("greeter/greet", "--cron", "@daily"), 2, "needs a JSON body"),
        (("greeter/greet", "x", "--cron", "@daily"), 2, "a string needs its own quotes, like '\"Ada\"'\n"),
        (("greeter/ada/greet", '"x"', "--cron", "@daily"), 2, "has no keys"),
        (("greeter/great", '"x"', "--cron", "@daily"), 3, "did you mean 'greet'?"),
    ],
)
def test_errors_have_an_exit_code_and_name_the_cause(
    real: RealNode, key: str, arguments: tuple[str, ...], code: int, expected: str
) -> None:
    result = real.cli("schedules", "create", key, *arguments)
    assert (result.code, expected in result.err) == (code, True), result.err


def test_a_misspelt_due_placeholder_causes_a_warning(real: RealNode, key: str) -> None:
    for given, warns in (("{due}", False), ("{deu}", True)):
        done = real.cli("schedules", "create", key, f"counter/{given}/add", "1", "--every", "1h", "--dry-run")
        assert (done.code, "only {due} is replaced" in done.err) == (0, warns), done


@pytest.mark.discards_work
def test_an_existing_schedule_is_replaced_only_on_request(real: RealNode, name: str) -> None:
    again = ("schedules", "create", name, "greeter/greet", '"Bob"', *DAILY)
    assert "already" in real.cli(*again).err
    assert real.json(*again, "--replace", "--dry-run")["input"] == "Bob"
    assert real.json("schedules", "describe", name)["input"] == "Ada"
    assert real.json(*again, "--replace")["cron"] == "0 7 * * MON-FRI"


def test_schedules_are_managed_over_rest(real: RealNode, key: str) -> None:

    def request(method: str, path: str, body: object = None) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", real.admin, timeout=20)
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        content = response.read()
        return response.status, json.loads(content) if content else None

    schedule = {"name": key, "target": "greeter/greet", "input": "Ada", "cron": "@daily", "missed": "all"}
    status, created = request("POST", "/schedules", schedule)
    assert (status, created["cron"], created["input"], created["missed"]) == (201, "0 0 * * *", "Ada", "all")
    assert request("POST", "/schedules", schedule)[0] == 201, "creating is idempotent"
    assert request("POST", "/schedules", schedule | {"cron": "@weekly"})[0] == 409
    assert request("PUT", f"/schedules/{key}", schedule | {"cron": "@weekly"})[1]["cron"] == "0 0 * * 0"
    assert key in [each["name"] for each in request("GET", "/schedules")[1]["schedules"]]
    assert request("PATCH", f"/schedules/{key}/pause")[1]["paused"] is True
    assert request("POST", f"/schedules/{key}/run")[0] == 202
    assert request("POST", "/schedules", schedule | {"crom": "x"})[0] == 422
    assert request("DELETE", f"/schedules/{key}")[0] == 204
    assert request("GET", f"/schedules/{key}")[0] == 404
    assert "/openapi" in request("GET", f"/shedules/{key}")[1]["message"]


def test_start_is_a_time_in_the_zone_that_the_cron_line_names(real: RealNode, key: str) -> None:
    when = ("--cron", "CRON_TZ=Asia/Tokyo 0 7 * * *", "--start", "2100-01-02")
    created = real.json("schedules", "create", key, "greeter/greet", '"Ada"', *when, "--dry-run")
    assert created["next"][0] == "2100-01-01T22:00:00Z"


def test_a_bare_number_is_seconds_and_an_end_before_1970_is_still_an_end(real: RealNode) -> None:
    create = ("schedules", "create", "bare", "greeter/greet", '"Ada"', "--every", "90", "--dry-run")
    assert real.json(*create)["every"] == "90s"
    assert "never due" in real.cli(*create, "--end", "1969-01-01").err
