"""A token that is limited to services neither changes the limits of other services nor takes their permits."""

import asyncio

import httpx
import pytest

from holdfast import Client, Context, Credentials, IngressError, Limit, Service
from tests.cluster.real_node import start_node
from tests.cluster.workers.helpers import command, refusal, soon, worker
from tests.shared_nodes import shared

pytestmark = pytest.mark.discards_work


@pytest.fixture(scope="module")
def teams(tmp_path_factory, node_and_app):
    directory = tmp_path_factory.mktemp("teams")
    file = str(directory / "tokens.toml")
    roles = {
        "admin": ["admin"],
        "payments": ["worker", "--service", "payments"],
        "reports": ["worker", "--service", "reports*"],
        "any": ["worker", "--service", "*"],
        "client": ["ingress", "--service", "reports*"],
    }
    tokens = {name: node_and_app.done("token", name, "--file", file, "--role", *role) for name, role in roles.items()}
    node = start_node(directory, "--set", f"security.tokens={file}", "--set", "node.partitions=1")
    node.environment = {"HOLDFAST_TOKEN": tokens["admin"]}
    yield shared(
        (node, {name: Credentials(token=token) for name, token in tokens.items()}), node.address, token=tokens["admin"]
    )
    node.process.kill()
    assert "Traceback" not in node.process.log.read_text()


def service(name, **limits):
    made = Service(name)
    for handler, limit in limits.items():

        async def run(ctx: Context, text: str) -> str:
            return text

        made.handler(name=handler, limit=limit)(run)
    return made


PAYMENTS = service(
    "payments", charge=2, pay=Limit(1, "payments/bank"), ask=Limit(3, "model"), serve=Limit(4, "tenant:{input}")
)


async def test_a_limited_worker_can_share_a_limit_of_the_cluster_but_not_redefine_one(teams):
    node, by = teams
    foreign = "payments", "payments/charge", "payments/bank", "payments/{input}", "pay{input}", "{input}", "@payments"
    async with worker(node, "payments-sharing", PAYMENTS, credentials=by["payments"]):
        for name in (*foreign, "model", "mo{input}", "tenant:42", "tenant:4{input}"):
            reports = service("reports", run=Limit(50, name))
            assert repr(name) in await refusal(node, "refused", reports, credentials=by["reports"])
        sharing = service("reports.a", ask=Limit(3, "model"), own=Limit(9, "reports.a/{input}"), new=Limit(9, "disk"))
        trusted = service("reports.b", run=Limit(1, "payments/bank"))
        async with (
            worker(node, "sharing", sharing, credentials=by["reports"]),
            worker(node, "trusted", trusted, credentials=by["any"]),
            Client(node.address, credentials=by["client"]) as client,
        ):
            for name, handler in (("reports.a", "ask"), ("reports.a", "own"), ("reports.b", "run")):
                assert await client.call_by_name(name, handler, "x") == "x"


async def test_a_step_of_a_limited_worker_does_not_run_under_the_limit_of_another_service(teams):
    node, by = teams
    reports = Service("reports.steps")

    @reports.handler
    async def run(ctx: Context, name: str) -> str:
        return await ctx.step(limit=Limit(50, name))(str.upper, name)

    async with (
        worker(node, "payments-steps", PAYMENTS, credentials=by["payments"]),
        worker(node, "steps", reports, credentials=by["reports"]),
        Client(node.address, credentials=by["client"]) as client,
        asyncio.timeout(60),
    ):
        assert await client.call(run, "reports.steps/disk") == "REPORTS.STEPS/DISK"
        sent = await client.send(run, "payments/card")
        await soon(lambda: "to another service" in node.done("invocations", "why", sent.id), "the step is refused")
        await command(node, "invocations", "kill", sent.id)


async def test_a_limited_client_enters_only_the_limits_of_its_own_services(teams):
    node, by = teams
    reports = service("reports.calls", plain=[], named=Limit(5, "{input}"), ask=Limit(3, "model"))
    refused = [
        ("plain", "x", {"x-holdfast-limit": "payments/charge"}),
        ("plain", "x", {"x-holdfast-limit": " payments"}),
        ("named", "payments/charge", {}),
        ("named", "tenant:42", {}),
        ("ask", "x", {"x-holdfast-fair": "another team"}),
        ("ask", "x", {"x-holdfast-priority": "high"}),
    ]
    allowed = [
        ("plain", "x", {"x-holdfast-limit": "reports.calls/disk", "x-holdfast-fair": "a", "x-holdfast-priority": "1"}),
        ("named", "acme", {}),
        ("ask", "x", {}),
    ]
    async with (
        worker(node, "payments-calls", PAYMENTS, credentials=by["payments"]),
        worker(node, "calls", reports, credentials=by["any"]),
        Client(node.address, credentials=by["client"]) as client,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{node.http}", timeout=60, trust_env=False) as http,
    ):

        async def status(path, text, headers, token="client"):
            headers = {name: value.strip() for name, value in headers.items()}
            headers["authorization"] = f"Bearer {by[token].token}"
            return (await http.post(path, json=text, headers=headers)).status_code

        for handler, text, headers in refused:
            path = f"/reports.calls/{handler}"
            assert await status(path, text, headers, "admin") == 200  # The node caches what it has resolved.
            assert [await status(each, text, headers) for each in (path, f"{path}/send")] == [403, 403], headers
            sender = client.options(headers=headers)
            for request in (sender.call_by_name, sender.send_by_name):
                with pytest.raises(IngressError) as error:
                    await request("reports.calls", handler, text)
                assert error.value.code == 403
        for handler, text, headers in allowed:
            assert await status(f"/reports.calls/{handler}", text, headers) == 200, headers
        scoped = "/restate/scope/acme/call/reports.calls/plain"
        assert await status(scoped, "x", {}) == 200
        await command(node, "limits", "set", "@acme", "--at-once", "1")
        assert [await status(scoped, "x", {}, token) for token in ("client", "admin")] == [403, 200]


async def test_a_limited_worker_can_change_a_limit_that_only_steps_declare(teams):
    node, by = teams
    billing, reports = Service("billing"), Service("reports.print")
    is_printing, has_overtaken = asyncio.Event(), asyncio.Event()

    async def occupy() -> None:
        is_printing.set()
        await has_overtaken.wait()

    @billing.handler
    async def invoice(ctx: Context) -> None:
        await ctx.step(limit=Limit(1, "printer"))(occupy)

    @reports.handler
    async def report(ctx: Context) -> str:
        return await ctx.step(limit=Limit(2, "printer"))(str.upper, "page")

    async with (
        worker(node, "billing", billing, credentials=by["any"]),
        worker(node, "printing", reports, credentials=by["reports"]),
        Client(node.address, credentials=by["admin"]) as client,
        asyncio.timeout(60),
    ):
        first = await client.send(invoice)
        await is_printing.wait()
        assert await client.call(report) == "PAGE"
        has_overtaken.set()
        await first.result()
