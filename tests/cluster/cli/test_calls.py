"""`holdfast call`, `send`, `invocations attach` and `awakeables`: handlers from the command line."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest

from tests.cluster.real_node import RealNode
from tests.waiting import eventually


def test_a_call_prints_the_result_unchanged(real: RealNode) -> None:
    result = real.cli("call", "greeter/greet", '"Ada"')
    assert (result.code, result.out, result.err) == (0, '"Hello Ada"\n', "")


def test_a_call_as_json_holds_the_value_and_the_id(real: RealNode) -> None:
    document = real.json("call", "greeter/greet", '"Ada"')
    assert document == {"invocation_id": document["invocation_id"], "value": "Hello Ada", "failure": None}
    assert real.json("invocations", "describe", document["invocation_id"])["invocation"]["handler"] == "greet"


def test_a_handler_without_result_prints_nothing(real: RealNode) -> None:
    assert real.cli("call", "greeter/ping").out == ""
    assert real.json("call", "greeter/ping")["value"] is None


def test_a_failed_call_prints_the_failure_on_stderr_and_exits_with_1(real: RealNode) -> None:
    result = real.cli("call", "greeter/refuse", '"no money"')
    assert (result.code, result.out) == (1, "")
    assert "failed with 418: no money" in result.err
    result = real.cli("call", "greeter/refuse", '"no money"', "--json")
    assert result.code == 1
    assert result.json["failure"] == {
        "code": 418, "message": "no money", "metadata": [{"key": "shop", "value": "closed"}]
    }  # fmt: skip


def test_emitted_items_are_printed_one_per_line(real: RealNode) -> None:
    command = "call", "greeter/emit_words", '{"words": ["a", "b"]}', "--stream"
    assert real.done(*command) == '"a"\n"b"\n2'
    lines = real.done(*command, "--json").split("\n", 2)
    assert [json.loads(line) for line in lines[:2]] == [{"item": "a"}, {"item": "b"}]
    assert json.loads(lines[2])["value"] == 2


def test_the_key_in_a_target_selects_the_object(real: RealNode, key: str) -> None:
    assert [real.done("call", f"counter/{key}/add", "5") for _ in range(2)] == ["5", "10"]
    assert real.done("call", f"counter/{key}/a/b/add", "1") == "1"
    assert real.done("call", f"counter/{key}/a/b/value") == "1"


def test_the_body_may_come_from_stdin_or_a_file(real: RealNode, tmp_path: Path) -> None:
    file = tmp_path / "name.json"
    file.write_text('"Grace"')
    assert real.done("call", "greeter/greet", "-", input='"Ada"') == '"Hello Ada"'
    assert real.done("call", "greeter/greet", "@-", input='"Ada"') == '"Hello Ada"'
    assert real.done("call", "greeter/greet", f"@{file}") == '"Hello Grace"'


def test_raw_bodies_are_passed_unchanged(real: RealNode) -> None:
    assert real.done("call", "greeter/echo", "not JSON", "--raw") == "not JSON"
    assert real.json("call", "greeter/echo", "-", "--raw")["value"] is None
    result = real.cli("call", "greeter/echo", "-", "--raw", "--json", input=b"\xff\x00")
    assert result.json["value"] == {"base64": "/wA="}


def test_headers_reach_the_handler(real: RealNode) -> None:
    document = real.json("call", "greeter/headers", "-H", "X-Tenant=a=b", "--header", "traceparent=00-1")
    assert document["value"] == {"x-tenant": "a=b", "traceparent": "00-1"}


def test_an_idempotency_key_returns_the_same_result_and_refuses_another_body(real: RealNode, key: str) -> None:
    add = ("call", f"counter/{key}/add", "5", "--idempotency-key", key)
    assert real.done(*add) == real.done(*add) == "5"
    assert real.json(*add)["invocation_id"] == real.json(*add)["invocation_id"]
    other = real.cli("call", f"counter/{key}/add", "6", "--idempotency-key", key)
    assert other.code == 2
    assert "another body" in other.err
    assert real.done("call", f"counter/{key}/value") == "5"


def test_an_invocation_continues_after_the_call_times_out(real: RealNode, key: str) -> None:
    result = real.cli("call", f"desk/{key}/wait", '"x"', "--timeout", "1s")
    assert result.code == 4
    assert "no result within 1 s" in result.err
    [invocation] = real.json("invocations", "list", "--service", "desk", "--key", key)["invocations"]
    assert invocation["status"] == "running"
    real.done("invocations", "kill", invocation["id"])


def test_a_workflow_runs_once_per_key(real: RealNode, key: str) -> None:
    sent = real.json("send", f"publish/{key}/run", '"Episode"')
    assert sent == {"invocation_id": sent["invocation_id"], "previously_accepted": False, "execution_time_ms": None}
    again = real.cli("send", f"publish/{key}/run", '"Episode"')
    assert again.out.strip() == sent["invocation_id"]
    assert "accepted before" in again.err
    assert real.cli("call", f"publish/{key}/run", '"Episode"').code == 1
    assert real.cli("call", f"publish/{key}/run", '"Episode"', "--idempotency-key", "k").code == 2
    real.done("call", f"publish/{key}/approve", '"Ada"')
    assert real.done("invocations", "attach", sent["invocation_id"]) == '"Episode, approved by Ada"'


def test_a_send_fails_if_its_key_names_a_killed_run(real: RealNode, key: str) -> None:
    killed = real.done("send", f"publish/{key}/run", '"Episode"')
    real.done("invocations", "kill", killed)
    again = real.cli("send", f"publish/{key}/run", '"Episode"')
    assert (again.code, again.out) == (1, "")
    assert f"holdfast invocations reset {killed}" in again.err
    real.done("invocations", "reset", killed, "--yes")
    real.done("call", f"publish/{key}/approve", '"Ada"')
    assert real.done("invocations", "attach", killed) == '"Episode, approved by Ada"'


def test_a_send_prints_the_id_to_attach_to(real: RealNode) -> None:
    result = real.cli("send", "greeter/greet", '"Ada"')
    assert (result.code, result.err) == (0, "")
    assert real.done("invocations", "attach", result.out.strip()) == '"Hello Ada"'
    assert real.json("invocations", "attach", result.out.strip())["value"] == "Hello Ada"


@pytest.mark.discards_work
def test_a_delayed_send_prints_its_start_time(real: RealNode) -> None:
    result = real.cli("send", "greeter/greet", '"later"', "--delay", "2h 30m")
    assert result.err.startswith("starts at 20")
    described = real.json("invocations", "describe", result.out.strip())["invocation"]
    assert described["status"] == "scheduled"
    assert described["scheduled_for_ms"] - described["created_at_ms"] == pytest.approx(2.5 * 3_600_000, abs=5_000)
    assert real.json("send", "greeter/greet", '"x"', "--delay", "PT1H")["execution_time_ms"] > 0
    at = real.json("send", "greeter/greet", '"x"', "--delay", "2090-01-31T08:00+01:00")["execution_time_ms"]
    assert at == datetime(2090, 1, 31, 7, tzinfo=UTC).timestamp() * 1000
    real.done("invocations", "kill", result.out.strip())


def test_a_send_runs_after_a_short_delay(real: RealNode) -> None:
    assert real.done("invocations", "attach", real.done("send", "greeter/greet", '"x"', "--delay", "50ms")) == (
        '"Hello x"'
    )


def test_attach_gives_up_after_its_timeout(real: RealNode, key: str) -> None:
    waiting = real.done("send", f"desk/{key}/wait", '"x"')
    result = real.cli("invocations", "attach", waiting, "--timeout", "200ms")
    assert result.code == 4
    assert "no result within" in result.err
    real.done("invocations", "kill", waiting)
    killed = real.cli("invocations", "attach", waiting)
    assert killed.code == 1
    assert "failed with 409: killed" in killed.err


def awakeable_of(real: RealNode, key: str) -> tuple[str, str]:
    """Start an invocation that waits for an awakeable, and return the ids of both."""
    waiting = real.done("send", f"desk/{key}/wait", '"x"')
    return waiting, str(eventually(lambda: real.json("call", f"desk/{key}/awakeable")["value"], "the awakeable"))


def test_awakeables_are_resolved_with_json_and_rejected_with_a_message(real: RealNode, key: str) -> None:
    waiting, awakeable = awakeable_of(real, key)
    assert real.done("awakeables", "resolve", awakeable, '"yes"') == f"resolved {awakeable}"
    assert real.done("invocations", "attach", waiting) == '"yes"'

    waiting, awakeable = awakeable_of(real, key + "2")
    document = real.json("awakeables", "reject", awakeable, "not today")
    assert document == {"awakeable_id": awakeable, "outcome": "rejected"}
    result = real.cli("invocations", "attach", waiting)
    assert result.code == 1
    assert "failed with 500: not today" in result.err


def test_signals_are_sent_with_json_and_rejected_with_a_message(real: RealNode, key: str) -> None:
    invocation = real.done("send", f"desk/{key}/wait_for_signal", '"news"')
    remedy = f"holdfast invocations signal {invocation} news VALUE"
    eventually(lambda: remedy in real.done("invocations", "why", invocation), "the remedy is shown")
    assert real.done("invocations", "signal", invocation, "news", '"good"') == f"sent news to {invocation}"
    assert real.done("invocations", "attach", invocation) == '"good"'
    late = real.cli("invocations", "signal", invocation, "news", '"late"')
    assert (late.code, "has ended and accepts no more signals" in late.err) == (1, True), late

    invocation = real.done("send", f"desk/{key}/wait_for_signal", '"news"')
    document = real.json("invocations", "signal", invocation, "news", "--reject", "none")
    assert document == {"id": invocation, "signal": "news", "outcome": "sent"}
    assert "none" in real.cli("invocations", "attach", invocation).err
    assert real.cli("invocations", "signal", invocation, "news", "1", "--reject", "none").code == 2


def test_only_the_first_completion_of_an_awakeable_counts(real: RealNode, key: str) -> None:
    waiting, awakeable = awakeable_of(real, key)
    for word in ("first", "second"):
        real.done("awakeables", "resolve", awakeable, f'"{word}"')
    assert real.done("invocations", "attach", waiting) == '"first"'


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("call", "greeter/greet"), 2, "greeter/greet needs a JSON body, but it is empty"),
        (("call", "greeter/greet", "-500"), 2, "put -- before it"),
        (("call", "greeter/greet", "Ada"), 2, "BODY is not JSON"),
        (("call", "greeter/greet", "@/nowhere"), 2, "/nowhere: No such file"),
        (("call", "greeter/greet", "5"), 1, "failed with 400: input of greeter/greet is not valid"),
        (("call", "greeter/headers", "5"), 2, "greeter/headers takes no body"),
        (("call", "greeter/greet", "5", "-H", "content-type=text/html"), 2, "text/html"),
        (("call", "greeter/headers", "-H", "x"), 2, "'x' is not of the form NAME=VALUE"),
        (("call", "greeter"), 2, "neither SERVICE/HANDLER nor SERVICE/KEY/HANDLER"),
        (("call", "greeter/nope"), 3, "has no handler 'nope'"),
        (("call", "nope/greet"), 3, "service 'nope' is not registered"),
        (("call", "greeter/key/greet", '"x"'), 2, "names the key 'key'"),
        (("call", "counter/add", "5"), 2, "must name a key"),
        (("call", "greeter/secret"), 2, "private"),
        (("call", "greeter/greet", '"x"', "--timeout", "soon"), 2, "'soon' is not a duration"),
        (("call", "greeter/greet", '"x"', "--idempotency-key", ""), 2, "empty"),
        (("call",), 2, "Missing argument 'TARGET'"),
        (("send", "greeter/greet", '"x"', "--delay", "soon"), 2, "'soon' is not a duration"),
        (("send", "greeter/greet", '"x"', "--delay", "2030-01-31"), 2, "has no time zone"),
        (("send", "nope/greet"), 3, "service 'nope' is not registered"),
        (("invocations", "attach", "inv_1zzz"), 2, "not an invocation id"),
        (("invocations", "attach", "inv_1" + "0" * 33), 3, "not found"),
        (("awakeables", "resolve", "sign_1zzz", "1"), 2, "not an awakeable id"),
        (("awakeables", "resolve", "sign_1zzz", "yes"), 2, "BODY is not JSON"),
        (("awakeables", "reject", "sign_1zzz"), 2, "Missing argument 'MESSAGE'"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, tuple) else "",
)
def test_errors_have_an_exit_code_and_name_the_cause(
    real: RealNode, arguments: tuple[str, ...], code: int, expected: str
) -> None:
    result = real.cli(*arguments)
    assert result.code == code, result
    assert expected in result.err
    assert result.out == ""
