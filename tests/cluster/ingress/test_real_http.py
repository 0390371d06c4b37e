"""The HTTP ingress of a real node with a real app: routes, headers, statuses and bodies as Restate's clients expect."""

from __future__ import annotations

import asyncio
import json
import re
import time
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any

import pytest

from tests.cluster.ingress.raw_http import Answer, ask, connect
from tests.cluster.real_node import RealNode

JSON = "application/json"
ID = re.compile(r"inv_1[0-9A-Za-z]{33}")


async def post(real: RealNode, target: str, body: bytes = b"", **headers: str) -> Answer:
    if body:
        headers.setdefault("content_type", JSON)
    return await ask(real.http, "POST", target, body, **headers)


async def get(real: RealNode, target: str, **headers: str) -> Answer:
    return await ask(real.http, "GET", target, b"", **headers)


def error(answer: Answer) -> tuple[int, str]:
    """Return an error's code and source, checking that status, header and body agree."""
    assert answer.headers["content-type"] == JSON
    assert answer.headers["access-control-allow-origin"] == "*"
    body = answer.json
    assert body["code"] == answer.status
    assert body["source"] == answer.headers["x-restate-error-source"]
    assert body["message"]
    return answer.status, body["source"]


# ---------------------------------------------------------------- calls


@pytest.mark.parametrize("target", ["/greeter/greet", "/greeter/greet/", "/restate/call/greeter/greet"])
async def test_a_call(real: RealNode, target: str) -> None:
    answer = await post(real, target, b'"Ada"')
    assert (answer.status, answer.body) == (200, b'"Hello Ada"')
    assert ID.fullmatch(answer.headers["x-restate-id"])
    assert answer.headers["content-type"] == JSON
    assert answer.headers["access-control-allow-origin"] == "*"
    assert "idempotency-expires" not in answer.headers


async def test_secrets_of_callers_reach_only_handlers_that_ask_for_them(real: RealNode) -> None:
    secrets = {"authorization": "Basic c2hvcDpzM2NyZXQ=", "cookie": "session=s3cret", "x_shop": "tea"}
    seen = (await get(real, "/greeter/headers", **secrets)).json
    assert (seen["x-shop"], "authorization" in seen, "cookie" in seen) == ("tea", False, False)
    asked = (await get(real, "/greeter/crumbs", **secrets)).json
    assert (asked["cookie"], "authorization" in asked) == ("session=s3cret", False)


async def test_an_absolute_url_is_accepted_as_the_target(real: RealNode) -> None:
    assert (await post(real, f"http://127.0.0.1:{real.http}/greeter/greet", b'"Ada"')).body == b'"Hello Ada"'


async def test_get_calls_a_handler_without_body(real: RealNode) -> None:
    assert (await get(real, "/counter/nobody-counted/value")).body == b"0"


async def test_a_result_that_is_empty_has_no_content_type(real: RealNode) -> None:
    answer = await post(real, "/greeter/ping")
    assert (answer.status, answer.body, "content-type" in answer.headers) == (200, b"", False)


async def test_the_long_form_refuses_an_empty_json_body_for_a_handler_with_a_schema(real: RealNode) -> None:
    """This also holds after earlier calls with the same head had a body."""
    async with connect(real.http) as client:
        for name in ("Ada", "Bob"):
            client.request("POST", "/restate/call/greeter/welcome", json.dumps(name).encode(), content_type=JSON)
            assert (await client.answer()).json == f"Welcome {name}"
        client.request("POST", "/restate/call/greeter/welcome", content_type=JSON)
        assert error(await client.answer()) == (400, "ingress")
    assert (await post(real, "/restate/call/greeter/welcome")).body == b'"Welcome you"'
    assert (await post(real, "/greeter/welcome", content_type=JSON)).body == b'"Welcome you"'


@pytest.mark.parametrize(
    "spelling", ["/counter/{}/add", "/restate/call/counter/{}/add", "/holdfast/call/counter/{}/add"]
)
async def test_keys_are_percent_decoded(real: RealNode, key: str, spelling: str) -> None:
    written = f"{key} é/%2F"
    encoded = f"{key}%20%C3%A9%2F%252F"
    assert (await post(real, spelling.format(encoded), b"3")).body == b"3"
    assert real.json("state", "get", "counter", written)["state"] == {"value": 3}


async def test_headers_and_path_reach_the_handler_but_not_those_of_the_connection(real: RealNode) -> None:
    answer = await get(
        real, "/greeter/headers?x=1", x_Tenant="A, b", idempotency_key="headers-1", connection="keep-alive"
    )
    assert answer.json == {"x-tenant": "A, b", "x-restate-ingress-path": "/greeter/headers?x=1"}


async def test_bytes_go_through_as_they_are(real: RealNode) -> None:
    body = bytes(range(256)) * 1000
    answer = await ask(real.http, "POST", "/greeter/echo", body, content_type="application/octet-stream")
    assert answer.body == body
    assert answer.headers["content-type"] == "application/octet-stream"


async def test_a_handler_failure_has_the_source_invocation(real: RealNode) -> None:
    answer = await post(real, "/greeter/refuse", b'"no money"')
    assert error(answer) == (418, "invocation")
    assert answer.json == {
        "code": 418, "message": "no money", "metadata": {"shop": "closed"}, "source": "invocation"
    }  # fmt: skip
    assert ID.fullmatch(answer.headers["x-restate-id"])


async def test_bad_json_is_the_invocations_failure(real: RealNode) -> None:
    """The node passes bodies on unparsed, so the endpoint reports the error."""
    for body in (b"{", b"Ada", b'"\xff"', b"5"):
        answer = await post(real, "/greeter/greet", body)
        assert error(answer) == (400, "invocation")
        assert "input of greeter/greet is not valid" in answer.json["message"]


@pytest.mark.parametrize(("verb", "expected_text"), [("cancel", "cancelled"), ("kill", "killed")])
async def test_a_waiting_client_learns_that_its_invocation_was_cancelled_or_killed(
    real: RealNode, key: str, verb: str, expected_text: str
) -> None:
    waiting = asyncio.ensure_future(post(real, f"/desk/{key}/wait", b'"x"'))
    await running(real, key)
    [item] = real.json("invocations", "list", "--key", key, "--handler", "wait")["invocations"]
    real.done("invocations", verb, item["id"])
    answer = await waiting
    assert error(answer) == (409, "invocation")
    assert answer.json["message"] == expected_text


async def running(real: RealNode, key: str) -> str:
    """Wait until the handler of `desk` waits for its awakeable, and return the awakeable's id."""
    for _ in range(500):
        answer = await get(real, f"/desk/{key}/awakeable")
        if answer.json:
            return str(answer.json)
        await asyncio.sleep(0.02)
    raise AssertionError("it never waited")


# ---------------------------------------------------------------- sends


@pytest.mark.parametrize("target", ["/greeter/greet/send", "/restate/send/greeter/greet"])
async def test_a_send_is_accepted_with_its_id(real: RealNode, target: str) -> None:
    answer = await post(real, target, b'"Ada"')
    assert answer.status == 202
    assert answer.json == {"invocationId": answer.headers["x-restate-id"], "status": "Accepted"}
    attached = await get(real, f"/restate/invocation/{answer.json['invocationId']}/attach")
    assert (attached.status, attached.body) == (200, b'"Hello Ada"')
    assert attached.headers["x-restate-id"] == answer.json["invocationId"]


@pytest.mark.parametrize("delay", ["PT1H", "3600s", "1h", "60m"])
async def test_a_delayed_send_reports_its_execution_time(real: RealNode, delay: str) -> None:
    answer = await post(real, f"/greeter/greet/send?delay={delay}", b'"Ada"')
    assert answer.status == 202
    when = datetime.fromisoformat(answer.json["executionTime"])
    assert 3_500 < (when - datetime.now(UTC)).total_seconds() <= 3_600
    assert error(await get(real, f"/restate/output/{answer.json['invocationId']}")) == (470, "ingress")
    real.done("invocations", "kill", answer.json["invocationId"])


async def test_a_zero_delay_also_reports_an_execution_time(real: RealNode) -> None:
    answer = await post(real, "/greeter/greet/send?delay=0", b'"Ada"')
    when = datetime.fromisoformat(answer.json["executionTime"])
    assert abs((when - datetime.now(UTC)).total_seconds()) < 60


async def test_sends_to_one_key_run_in_their_order(real: RealNode, key: str) -> None:
    for n in (1, 10, 100):
        await post(real, f"/counter/{key}/add/send", b"%d" % n)
    assert (await post(real, f"/counter/{key}/add", b"1000")).body == b"1111"


# ---------------------------------------------------------------- idempotency


async def test_an_idempotency_key_makes_a_call_happen_once(real: RealNode, key: str) -> None:
    first = await post(real, f"/counter/{key}/add", b"5", idempotency_key="k")
    assert "idempotency-expires" not in first.headers
    again = await post(real, f"/counter/{key}/add", b"5", idempotency_key="k")
    assert (again.status, again.body) == (200, b"5")
    assert again.headers["x-restate-id"] == first.headers["x-restate-id"]
    expires = parsedate_to_datetime(again.headers["idempotency-expires"])
    assert 29 < (expires - datetime.now(UTC)).total_seconds() / 86_400 <= 30
    sent = await post(real, f"/counter/{key}/add/send", b"5", idempotency_key="k")
    assert sent.json == {"invocationId": first.headers["x-restate-id"], "status": "PreviouslyAccepted"}
    other_key = await post(real, f"/counter/{key}/add", b"5", idempotency_key="l")
    assert other_key.body == b"10"


async def test_an_idempotency_key_belongs_to_its_handler_and_object(real: RealNode, key: str) -> None:
    ids = {
        (await post(real, target, b'"x"' if "greet" in target else b"1", idempotency_key=key)).headers["x-restate-id"]
        for target in (f"/counter/{key}/add", f"/counter/{key}2/add", f"/counter/{key}/pair", "/greeter/greet")
    }
    assert len(ids) == 4


async def test_calls_with_one_idempotency_key_at_once_run_once(real: RealNode, key: str) -> None:
    answers = await asyncio.gather(
        *(post(real, f"/counter/{key}/add", b"1", idempotency_key="once") for _ in range(20))
    )
    assert {(answer.status, answer.body) for answer in answers} == {(200, b"1")}
    assert (await get(real, f"/counter/{key}/value")).body == b"1"


async def test_a_failure_is_kept_under_its_idempotency_key_too(real: RealNode, key: str) -> None:
    answers = [await post(real, "/greeter/refuse", b'"no"', idempotency_key=key) for _ in range(2)]
    assert [answer.status for answer in answers] == [418, 418]
    assert answers[0].headers["x-restate-id"] == answers[1].headers["x-restate-id"]


async def test_another_body_under_the_same_key_is_refused(real: RealNode, key: str) -> None:
    await post(real, f"/counter/{key}/add", b"5", idempotency_key="k")
    for target in (f"/counter/{key}/add", f"/counter/{key}/add/send"):
        assert error(await post(real, target, b"6", idempotency_key="k")) == (422, "ingress")
    assert (await get(real, f"/counter/{key}/value")).body == b"5"


async def test_an_idempotency_key_is_forgotten_after_its_retention(real: RealNode, key: str) -> None:
    first = await post(real, "/greeter/brief", b'"x"', idempotency_key=key)
    again = await post(real, "/greeter/brief", b'"x"', idempotency_key=key)
    assert again.body == first.body
    await asyncio.sleep(2.1)

    async def is_new() -> bool:
        return (await post(real, "/greeter/brief", b'"x"', idempotency_key=key)).body != first.body

    for _ in range(100):
        if await is_new():
            return
        await asyncio.sleep(0.05)
    raise AssertionError("the result of the first call is given out for ever")


# ---------------------------------------------------------------- results later


async def test_results_by_id_by_workflow_and_by_idempotency_key(real: RealNode, key: str) -> None:
    run = await post(real, f"/publish/{key}/run/send", b'"T"')
    again = await post(real, f"/publish/{key}/run/send", b'"T"')
    assert (again.status, again.json["status"]) == (202, "PreviouslyAccepted")
    places = [
        f"/restate/invocation/{run.json['invocationId']}/",
        f"/restate/workflow/publish/{key}/",
    ]
    for place in places:
        assert error(await get(real, place + "output")) == (470, "ingress")
    attached = [asyncio.ensure_future(get(real, place + "attach")) for place in places]
    await post(real, f"/publish/{key}/approve", b'"Ada"')
    for answer in await asyncio.gather(*attached):
        assert (answer.status, answer.body) == (200, b'"T, approved by Ada"')
    for place in places:
        assert (await get(real, place + "output")).body == b'"T, approved by Ada"'
    assert error(await post(real, f"/publish/{key}/run", b'"T"')) == (409, "invocation")

    call = await post(real, f"/counter/{key}/add", b"5", idempotency_key="k")
    found = await get(real, f"/restate/invocation/counter/{key}/add/k/output")
    assert (found.body, found.headers["x-restate-id"]) == (b"5", call.headers["x-restate-id"])
    assert "idempotency-expires" in found.headers
    await post(real, "/greeter/greet", b'"Ada"', idempotency_key=key)
    assert (await get(real, f"/restate/invocation/greeter/greet/{key}/attach")).body == b'"Hello Ada"'


async def test_results_are_found_by_a_target_in_the_body(real: RealNode, key: str) -> None:
    call = await post(real, f"/counter/{key}/add", b"5", idempotency_key="k")
    name = call.headers["x-restate-id"]
    by_id = b'{"target":"invocation","invocationId":"%s"}' % name.encode()
    by_key = (
        b'{"target":"idempotentInvocation","service":"counter","key":"%s","handler":"add","idempotencyKey":"k"}'
        % key.encode()
    )
    for body in (by_id, by_key):
        assert (await post(real, "/restate/attach", body)).body == b"5"
        assert (await post(real, "/restate/output", body)).body == b"5"
        assert (await post(real, "/restate/lookup", body)).json == {"invocationId": name}
    for verb in ("attach", "output"):
        assert (await get(real, f"/restate/{verb}/{name}")).body == b"5"


async def test_awakeables_are_resolved_with_the_body_and_rejected_with_its_text(real: RealNode, key: str) -> None:
    for route, verb, body, wanted in (
        ("awakeables", "resolve", b'"yes"', (200, b'"yes"')),
        ("a", "reject", "schade ä".encode(), (500, None)),
    ):
        waiting = asyncio.ensure_future(post(real, f"/desk/{key}/wait", b'"x"'))
        awakeable = await running(real, key)
        completed = await ask(real.http, "POST", f"/restate/{route}/{awakeable}/{verb}", body)
        assert (completed.status, completed.body) == (202, b"")
        answer = await waiting
        assert answer.status == wanted[0]
        if wanted[1] is None:
            assert answer.json["message"] == "schade ä"
        else:
            assert answer.body == wanted[1]


async def test_health_names_the_services(real: RealNode) -> None:
    answer = await get(real, "/restate/health")
    assert answer.status == 200
    assert set(answer.json["services"]) >= {"greeter", "counter", "desk", "publish"}
    assert (await get(real, "/holdfast/health")).json == answer.json
    async with connect(real.http) as client:
        assert (await client.ask("HEAD", "/restate/health")).status == 200
        assert (await client.ask("GET", "/restate/health")).json == answer.json, "HEAD sent no body"


async def test_browsers_may_call(real: RealNode) -> None:
    preflight = await ask(
        real.http, "OPTIONS", "/greeter/greet", origin="http://localhost:3000", access_control_request_method="POST"
    )
    assert preflight.status == 200
    assert preflight.headers["access-control-allow-origin"] == "*"
    assert "POST" in preflight.headers["access-control-allow-methods"]
    assert preflight.headers["access-control-allow-headers"] == "*, authorization"
    answer = await post(real, "/greeter/greet", b'"Ada"', origin="http://localhost:3000")
    assert answer.headers["access-control-expose-headers"] == "*"


# ---------------------------------------------------------------- the connection


async def test_one_connection_serves_many_calls_in_their_order(real: RealNode, key: str) -> None:
    async with connect(real.http) as client:
        for n in range(100):
            client.request("POST", f"/counter/{key}/add", b"1", content_type=JSON)
            client.request("POST", "/greeter/greet", b'"%d"' % n, content_type=JSON)
        for n in range(100):
            assert (await client.answer()).body == b"%d" % (n + 1)
            assert (await client.answer()).body == b'"Hello %d"' % n


async def test_a_chunked_body_is_one_body(real: RealNode) -> None:
    async with connect(real.http) as client:
        client.send(
            b"POST /greeter/greet HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n"
            b"transfer-encoding: chunked\r\n\r\n"
        )
        for piece in (b'"A', b"d", b'a"'):
            client.send(b"%x\r\n%b\r\n" % (len(piece), piece))
            await asyncio.sleep(0.01)
        client.send(b"0\r\n\r\n")
        assert (await client.answer()).body == b'"Hello Ada"'


async def test_a_client_that_goes_away_leaves_the_invocation_alone(real: RealNode, key: str) -> None:
    async with connect(real.http) as client:
        client.request("POST", f"/desk/{key}/wait", b'"x"', content_type=JSON)
        awakeable = await running(real, key)
    [item] = real.json("invocations", "list", "--key", key, "--handler", "wait")["invocations"]
    await ask(real.http, "POST", f"/restate/awakeables/{awakeable}/resolve", b'"yes"')
    assert (await get(real, f"/restate/attach/{item['id']}")).body == b'"yes"'


async def test_the_admin_listener_answers_probes(real: RealNode) -> None:
    health = await ask(real.admin, "GET", "/health")
    assert (health.status, health.json["status"]) == (200, "ok")
    ready = await ask(real.admin, "GET", "/ready")
    assert (ready.status, ready.json["status"]) == (200, "ready")
    assert ready.json["partitions"] == {str(n): "leading" for n in range(4)}
    version: Any = (await ask(real.admin, "GET", "/version")).json
    assert version["node"] == "node-1"
    assert (await ask(real.admin, "GET", "/nothing")).status == 404
    assert (await ask(real.admin, "POST", "/health")).status == 405


@pytest.mark.discards_work
async def test_a_bare_delay_is_in_milliseconds_and_lookup_returns_the_id_before_a_run(real: RealNode, key: str) -> None:
    started = time.time()
    answer = await post(real, f"/counter/{key}/add/send?delay=60000", b"1")
    due = datetime.fromisoformat(answer.json["executionTime"]).timestamp()
    assert 50 < due - started < 90
    target = {"target": "workflow", "workflowName": "publish", "workflowKey": key}
    found = await post(real, "/restate/lookup", json.dumps(target).encode())
    assert found.status == 200
    run = await post(real, f"/publish/{key}/run/send", b'"T"')
    assert found.json["invocationId"] == run.json["invocationId"]
