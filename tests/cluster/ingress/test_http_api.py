"""The HTTP ingress against a fake partition: its responses, its refusals, and the ways in which a wait ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

import pytest

from holdfast_cluster.core.http import server as http_server
from holdfast_cluster.core.http.message import HttpLimits
from holdfast_cluster.core.http.server import HttpServer
from holdfast_cluster.core.ingress import ingress as ingress_module
from holdfast_cluster.core.ingress import requests as requests_module
from holdfast_cluster.core.ingress.http_api import IngressHttp
from holdfast_cluster.core.ingress.ingress import Ingress, IngressOptions
from holdfast_cluster.core.ingress.requests import RESUBMIT_SECONDS_MAX, IngressRequest
from holdfast_cluster.core.security.caller import ANYONE
from holdfast_log.types import LogError, LogFull, NotLeader, Overloaded, PayloadTooLarge
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.command import Failure, HandlerType, Invoke, NotifySignal, Target
from holdfast_partition_processor.model.invocation import Status
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id
from tests.cluster.ingress.fakes import CATALOG, FakePartition
from tests.cluster.ingress.raw_http import Answer, RawClient, ask, connect
from tests.waiting import until

JSON = "application/json"
NOW_MS = 1_800_000_000_000
UNKNOWN_ID = encode_invocation_id(bytes(24))
AWAKEABLE = encode_awakeable_id(bytes(range(24)), 17)


@dataclass
class Site:
    partition: FakePartition
    ingress: Ingress
    server: HttpServer

    async def ask(self, method: str, target: str, body: bytes = b"", **headers: str) -> Answer:
        return await ask(self.server.port, method, target, body, **headers)

    async def asked(self, client: RawClient, target: str, body: bytes = b'"Ada"', **headers: str) -> None:
        """Send a request, and wait until the partition has its command."""
        before = len(self.partition.submitted)
        client.request("POST", target, body, **{"content_type": JSON, **headers})
        await until(lambda: len(self.partition.submitted) > before)


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(requests_module, "SWEEP_SECONDS", 0.02)
    monkeypatch.setattr(http_server, "SWEEP_SECONDS", 0.02)
    partition = FakePartition()
    options = IngressOptions(request_seconds_max=0.3, requests_outstanding_max=3)
    ingress = Ingress(partition.router(lambda: CATALOG), lambda: CATALOG, lambda: NOW_MS, options)
    limits = HttpLimits(body_bytes_max=1_000, half_closed_seconds_max=0.02)
    server = HttpServer("test", IngressHttp(ingress), limits)
    await server.start("127.0.0.1", 0)
    yield Site(partition, ingress, server)
    ingress.close()
    await server.close(0)


# ---------------------------------------------------------------- calls


async def test_a_call_with_a_cached_head_behaves_like_the_first(site: Site) -> None:
    async with connect(site.server.port) as client:
        for number in range(5):
            await site.asked(client, "/greeter/greet", b"%d" % number, x_tenant="a")
            invoke = site.partition.invoke
            message = pb.InputCommandMessage.FromString(invoke.input)
            assert message.value.content == b"%d" % number
            assert ("x-tenant", "a") in {(header.key, header.value) for header in message.headers}
            site.partition.complete(invoke.id, b"1")
            assert (await client.answer()).headers["x-restate-id"] == encode_invocation_id(invoke.id)
        site.partition.refuses = Overloaded("full")
        assert (await client.ask("POST", "/greeter/greet", b"7", content_type=JSON, x_tenant="a")).status == 429
        marked = await client.ask("POST", "/greeter/greet", b"\xff", content_type=JSON, x_tenant="a")
        assert marked.status == 400, "invalid JSON is refused even with a cached head"


async def test_a_cluster_retains_results_long_enough_for_resubmission(site: Site) -> None:
    """Without its result, a call that is sent again would run twice."""
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/forgotten")
        assert site.partition.invoke.journal_retention_ms == 0
    site.partition.several_nodes()
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/forgotten")
        assert site.partition.invoke.completion_retention_ms > 1_000 * RESUBMIT_SECONDS_MAX
        assert site.partition.invoke.journal_retention_ms == 0, "the result suffices, so no payload stays longer"


@pytest.mark.parametrize(("code", "status"), [(402, 402), (409, 409), (599, 599), (200, 500), (0, 500), (9_999, 500)])
async def test_a_failed_invocation_answers_with_its_code(site: Site, code: int, status: int) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/greet")
        failed = InvocationCompleted(site.partition.invoke.id, None, Failure(code, "no möney", (("account", "7"),)))
        for waiter in site.partition.waiters.take_invocation(failed.id):
            waiter.completed(failed)
        answer = await client.answer()
    assert answer.status == status
    assert answer.headers["x-restate-error-source"] == "invocation"
    assert answer.headers["x-restate-id"] == encode_invocation_id(failed.id)
    assert answer.json == {
        "code": code or 500, "message": "no möney", "metadata": {"account": "7"}, "source": "invocation",
    }  # fmt: skip


async def test_head_checks_a_handler_without_calling_it(site: Site) -> None:
    """Some webhook senders probe an address this way before they use it."""
    assert (await site.ask("HEAD", "/greeter/greet")).status == 200
    assert (await site.ask("HEAD", "/greeter/gret")).status == 404
    assert not site.partition.submitted


# ---------------------------------------------------------------- idempotency and workflows


async def test_a_stored_result_carries_its_expiry(site: Site) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/greet", idempotency_key="k")
        invoke = site.partition.invoke
        site.partition.store(invoke, Status.COMPLETED, b"1", completed_ms=NOW_MS)
        site.partition.reply(Outcome.PREVIOUSLY_ACCEPTED)
        site.partition.complete(invoke.id, b"1")
        answer = await client.answer()
    assert (answer.status, answer.body) == (200, b"1")
    assert answer.headers["idempotency-expires"] == "Sun, 14 Feb 2027 08:00:00 GMT"


# ---------------------------------------------------------------- attach, output, lookup


@pytest.mark.parametrize(("status", "stage"), [
    (Status.SCHEDULED, "created"), (Status.INBOXED, "created"), (Status.INVOKED, "started"),
    (Status.PAUSED, "started"), (Status.COMPLETED, "completed"),
])  # fmt: skip
async def test_the_status_route_reports_the_stage(site: Site, status: Status, stage: str) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, "/publish/ep1/run", b"1")
    site.partition.store(site.partition.invoke, status, b"1")
    answer = await site.ask("GET", "/restate/workflow/publish/ep1/status")
    name = encode_invocation_id(site.partition.invoke.id)
    assert (answer.status, answer.json, answer.headers["x-restate-id"]) == (200, {"stage": stage}, name)
    nobody = await site.ask("GET", "/restate/workflow/publish/ep2/status")
    assert (nobody.status, nobody.headers["x-restate-error-source"]) == (404, "ingress")


async def test_a_result_fetched_by_id_carries_its_expiry(site: Site) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/greet")
        invoke = site.partition.invoke
    assert invoke.completion_retention_ms == 0 < invoke.journal_retention_ms
    site.partition.store(invoke, Status.COMPLETED, b"1", completed_ms=NOW_MS)
    until_ms = NOW_MS + invoke.journal_retention_ms
    for verb in ("attach", "output"):
        answer = await site.ask("GET", f"/restate/{verb}/{encode_invocation_id(invoke.id)}")
        assert parsedate_to_datetime(answer.headers["idempotency-expires"]).timestamp() == until_ms // 1000


async def test_the_long_form_accepts_empty_keys(site: Site) -> None:
    async with connect(site.server.port) as client, connect(site.server.port) as other:
        await site.asked(client, "/restate/call/counter//add", b"1")
        assert site.partition.invoke.target.key == ""
        await site.asked(other, "/restate/call/greeter/greet", b"1", idempotency_key="")
        invoke = site.partition.invoke
        assert invoke.idempotency_key == ""
    site.partition.store(invoke, Status.COMPLETED, b"7", completed_ms=NOW_MS)
    assert (await site.ask("GET", "/restate/invocation/greeter/greet//output")).body == b"7"


async def test_a_json_body_may_be_empty(site: Site) -> None:
    async with connect(site.server.port) as client:
        client.request("POST", "/restate/call/greeter/greet", content_type=JSON)
        await until(lambda: len(site.partition.submitted) == 1)


async def test_the_long_form_refuses_a_large_body_in_plain_text(site: Site) -> None:
    answer = await site.ask("POST", "/restate/call/greeter/greet", bytes(1_001), content_type=JSON)
    assert (answer.status, answer.headers["content-type"]) == (413, "text/plain; charset=utf-8")
    assert b"the limit is 1000 (ingress.body_max)" in answer.body


# ---------------------------------------------------------------- awakeables, health, CORS


TO = [f"awakeables/{AWAKEABLE}/resolve", f"invocation/{UNKNOWN_ID}/signal/news"]


@pytest.mark.parametrize("to", TO)
@pytest.mark.parametrize("content_type", [None, "text/plain", "application/x-www-form-urlencoded", "application/json"])
async def test_an_unquoted_string_is_refused(site: Site, to: str, content_type: str | None) -> None:
    """Otherwise the waiting handler would fail, while the sender believed that all was well."""
    headers = {} if content_type is None else {"content_type": content_type}
    answer = await site.ask("POST", f"/restate/{to}", b"go ahead", **headers)
    assert (answer.status, "Put a string in quotes" in answer.json["message"]) == (400, True)
    assert not site.partition.submitted


@pytest.mark.parametrize(
    ("content_type", "body", "sent"),
    [
        ("application/octet-stream", b"go ahead", b"go ahead"),
        ("text/plain", b'"go ahead"', b'"go ahead"'),
        ("application/json; charset=utf-16", '"ja"'.encode("utf-16"), b'"ja"'),
        ("text/plain", '"ja"'.encode("utf-16-le"), b'"ja"'),
        ("text/plain; charset=latin1", b'"Zo\xeb"', '"Zoë"'.encode()),
        ("application/x-www-form-urlencoded", b"\x89PNG\xff", b"\x89PNG\xff"),
    ],
)
async def test_a_value_is_json_unless_it_declares_another_type(
    site: Site, content_type: str, body: bytes, sent: bytes
) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, f"/restate/{TO[0]}", body, content_type=content_type)
    command = site.partition.submitted[-1]
    assert isinstance(command, NotifySignal)
    assert pb.Notification.FromString(command.notification).value.content == sent


@pytest.mark.parametrize("to", TO)
async def test_a_value_too_large_for_a_frame_is_refused(site: Site, monkeypatch: pytest.MonkeyPatch, to: str) -> None:
    monkeypatch.setattr(ingress_module, "FRAME_BYTES_MAX", 500)
    answer = await site.ask("POST", f"/restate/{to}", b'"%b"' % (b"x" * 498))
    assert (answer.status, "with its name is 500" in answer.json["message"]) == (413, True)
    assert not site.partition.submitted


@pytest.mark.parametrize(("outcome", "status"), [(Outcome.NOT_FOUND, 404), (Outcome.ALREADY_COMPLETED, 202)])
async def test_completing_an_awakeable_of_a_missing_or_ended_invocation(
    site: Site, outcome: Outcome, status: int
) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, f"/restate/a/{AWAKEABLE}/resolve")
        site.partition.reply(outcome)
        assert (await client.answer()).status == status


def stored_recipient(site: Site) -> str:
    """Store a running invocation of a public handler, and return its id."""
    command = Invoke(b"r" * 24, Target("greeter", "greet", None, HandlerType.SERVICE), b"")
    site.partition.store(command, Status.INVOKED)
    return encode_invocation_id(command.id)


async def test_a_signal_for_an_unknown_invocation_is_not_submitted(site: Site) -> None:
    """It could reach a private invocation whose creation is still on its way through the log."""
    assert (await site.ask("POST", f"/restate/invocation/{UNKNOWN_ID}/signal/news")).status == 404
    assert not site.partition.submitted


@pytest.mark.parametrize(("outcome", "status"), [(Outcome.NOT_FOUND, 404), (Outcome.ALREADY_COMPLETED, 409)])
async def test_a_signal_to_a_missing_or_ended_invocation_is_refused(site: Site, outcome: Outcome, status: int) -> None:
    recipient = stored_recipient(site)
    async with connect(site.server.port) as client:
        await site.asked(client, f"/restate/invocation/{recipient}/signal/news")
        site.partition.reply(outcome)
        assert (await client.answer()).status == status


async def test_a_signal_has_a_unique_id_unless_its_idempotency_key_repeats(site: Site) -> None:
    """The id makes it safe to resend the signal, to the next leader or from a client with an idempotency key."""
    keys: tuple[dict[str, str], ...] = ({}, {}, {"idempotency_key": "k"}, {"idempotency_key": "k"})
    recipient = stored_recipient(site)
    async with connect(site.server.port) as client:
        for headers in keys:
            await site.asked(client, f"/restate/invocation/{recipient}/signal/news", b"1", **headers)
            site.partition.reply(Outcome.IN_PROGRESS)
            assert (await client.answer()).status == 202
    first, second, third, fourth = [
        command.sent_id for command in site.partition.submitted[-4:] if isinstance(command, NotifySignal)
    ]
    assert len({first, second, third}) == 3
    assert third == fourth


async def test_health_lists_the_services(site: Site) -> None:
    answer = await site.ask("GET", "/restate/health")
    assert (answer.status, answer.json) == (200, {"services": ["counter", "greeter", "publish"]})
    site.partition.stop_leading()
    assert (await site.ask("GET", "/holdfast/health")).status == 503


async def test_browsers_may_call(site: Site) -> None:
    answer = await site.ask("OPTIONS", "/greeter/greet", origin="http://a", access_control_request_method="POST")
    assert answer.status == 200
    assert answer.headers["access-control-allow-origin"] == "*"
    for method in ("OPTIONS", "GET"):
        named = await site.ask(method, "/restate/health", origin="http://a")
        assert (named.headers["access-control-allow-origin"], named.headers["vary"]) == ("http://a", "origin")
    assert "POST" in answer.headers["access-control-allow-methods"]
    allowed = answer.headers["access-control-allow-headers"].split(", ")
    assert {"*", "authorization"} <= set(allowed), "in the Fetch standard, * does not cover authorization"


# ---------------------------------------------------------------- failures


LOG_REFUSALS: list[tuple[LogError, int]] = [
    (Overloaded("too much on the way"), 429),
    (LogFull("the disk is full"), 503),
    (NotLeader(0, "node-2"), 503),
    (PayloadTooLarge(50, 40), 413),
]


@pytest.mark.parametrize(("error", "status"), LOG_REFUSALS)
@pytest.mark.parametrize("target", ["/greeter/greet", "/publish/ep1/run", "/greeter/greet/send"])
async def test_a_call_that_the_log_refuses_is_not_started(
    site: Site, error: LogError, status: int, target: str
) -> None:
    site.partition.refuses = error
    answer = await site.ask("POST", target, b"1", content_type=JSON)
    assert (answer.status, str(error) in answer.json["message"]) == (status, True)
    assert ("retry-after" in answer.headers) == (status != 413)
    assert "x-restate-id" not in answer.headers
    assert site.partition.idle
    assert site.ingress.outstanding == 0


async def test_an_unknown_service_gets_a_503_while_there_is_no_leader(site: Site) -> None:
    site.partition.stop_leading()
    for target in ("/greeter/greet", "/nobody/greet"):
        answer = await site.ask("POST", target, b"1", content_type=JSON)
        assert (answer.status, answer.headers["retry-after"]) == (503, "1")


@pytest.mark.parametrize("target", ["/greeter/greet", "/publish/ep1/run", "/greeter/greet/send"])
async def test_losing_the_leader_gives_an_error_with_the_invocation_id(site: Site, target: str) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, target)
        for waiter in site.partition.waiters.take_all():
            waiter.lost(NotLeader(0, None))
        answer = await client.answer()
    name = encode_invocation_id(site.partition.invoke.id)
    assert (answer.status, answer.headers["x-restate-id"], name in answer.json["message"]) == (503, name, True)


@pytest.mark.parametrize("target", ["/greeter/greet", "/publish/ep1/run", "/greeter/greet/send"])
async def test_a_request_times_out(site: Site, target: str) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, target)
        answer = await client.answer()
    name = encode_invocation_id(site.partition.invoke.id)
    assert (answer.status, answer.headers["x-restate-id"]) == (503, name)
    assert "request_timeout" in answer.json["message"]
    assert site.partition.idle
    assert site.ingress.outstanding == 0


async def test_a_failing_callback_does_not_stop_the_timeouts_of_other_requests(site: Site) -> None:
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    async with connect(site.server.port) as first, connect(site.server.port) as second:
        await site.asked(first, "/greeter/greet")
        site.partition.store(site.partition.invoke, Status.INVOKED)
        # Its on_refused raises.
        site.ingress.attach(IngressRequest(site.ingress.requests), site.partition.invoke.id, caller=ANYONE)
        await site.asked(second, "/greeter/greet")
        assert [(await client.answer()).status for client in (first, second)] == [503, 503]


@pytest.mark.parametrize(
    "target", ["/greeter/greet", "/publish/ep1/run", "/greeter/greet/send", "/restate/call/greeter/greet"]
)
async def test_a_client_that_goes_away_leaves_nothing_behind(site: Site, target: str) -> None:
    site.ingress.requests.seconds_max = 60
    async with connect(site.server.port) as client:
        await site.asked(client, target, origin="http://a")
    await until(lambda: site.ingress.outstanding == 0)
    assert site.partition.idle
    site.partition.reply(Outcome.ACCEPTED)
    site.partition.complete(site.partition.invoke.id, b"1")


async def test_outstanding_requests_are_limited(site: Site) -> None:
    async with connect(site.server.port) as a, connect(site.server.port) as b, connect(site.server.port) as c:
        for client in (a, b, c):
            await site.asked(client, "/greeter/greet")
        answer = await site.ask("POST", "/greeter/greet", b"1", content_type=JSON)
        assert (answer.status, "requests_outstanding_max" in answer.json["message"]) == (429, True)
        site.partition.complete(site.partition.invoke.id, b"1")
        await c.answer()
        await site.asked(c, "/greeter/greet")


async def test_stopping_answers_waiting_requests(site: Site) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/greet")
        site.ingress.close()
        answer = await client.answer()
        assert (answer.status, "x-restate-id" in answer.headers) == (503, True)
        assert (await client.ask("POST", "/greeter/greet", b"1", content_type=JSON)).status == 503
    assert site.partition.idle


async def test_a_changed_catalog_is_seen_at_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async with connect(site.server.port) as client:
        await site.asked(client, "/greeter/greet")
        site.partition.complete(site.partition.invoke.id, b"1")
        await client.answer()
        monkeypatch.setattr(site.ingress, "_catalog", lambda: type(CATALOG).of([]))
        assert (await client.ask("POST", "/greeter/greet", b"1", content_type=JSON)).status == 404


async def test_every_request_is_counted_once(site: Site) -> None:
    async with connect(site.server.port) as client:
        for _ in range(3):
            await site.asked(client, "/greeter/greet")
            site.partition.complete(site.partition.invoke.id, b"1")
            await client.answer()
    await asyncio.sleep(0)
    assert sum(site.ingress.requests.latency.of("greeter", "greet").counts) == 3
