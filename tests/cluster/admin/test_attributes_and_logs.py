"""Search attributes and handler logs, from the handler to each interface that shows them."""

from __future__ import annotations

import io
import json
import logging

import pytest

from holdfast import Client, Context, Endpoint, IngressError, Service, SyncClient
from holdfast.logging import InvocationFilter
from tests.cluster.sql.test_sql import rows


@pytest.fixture
def sold(real, key):
    """The id of an invocation with ``key`` as its customer."""
    invocation = real.json("send", "greeter/sell", json.dumps(key))["invocation_id"]
    real.done("invocations", "attach", invocation)
    return invocation


def test_the_command_line_filters_by_attribute(real, key, sold):
    found = real.json("invocations", "list", "--attribute", f"customer={key}")["invocations"]
    assert [(item["id"], item["attributes"]) for item in found] == [(sold, {"customer": key, "amount": "12.5"})]
    both = ("invocations", "list", "--attribute", f"customer={key}", "--attribute")
    assert [item["id"] for item in real.json(*both, "amount=12.5")["invocations"]] == [sold]
    assert real.json(*both, "amount=12")["invocations"] == []
    assert real.json(*both, "gift=true")["invocations"] == []
    with_sql = real.json(*both, "amount=12.5", "--where", "status = 'completed'")["invocations"]
    assert [item["id"] for item in with_sql] == [sold]
    assert f"amount=12.5, customer={key}, took" in real.done("invocations", "list", "--attribute", f"customer={key}")
    assert "write NAME=VALUE" in real.cli("invocations", "list", "--attribute", "customer").err


@pytest.mark.parametrize(
    "condition",
    [
        "attributes ->> 'customer' = '{key}'",
        "i.attributes->>'customer' = '{key}' AND i.attributes->>'amount' > 12",
        "NOT attributes ->> 'customer' != '{key}'",
        "id IN (SELECT id FROM sys_attributes WHERE name = 'customer' AND value = '{key}')",
    ],
)
def test_sql_filters_by_attribute(real, key, sold, condition):
    found = rows(real, f"SELECT id, attributes FROM sys_invocation i WHERE {condition.format(key=key)}")
    assert [(row["id"], json.loads(row["attributes"])) for row in found] == [(sold, {"customer": key, "amount": 12.5})]
    assert rows(real, f"SELECT count(*) AS n FROM sys_invocation i WHERE {condition.format(key=key)}") == [{"n": 1}]


async def test_a_caller_sets_attributes_with_a_header(real, key):
    async with Client(real.address) as client:
        given = client.options(
            headers={"X-Holdfast-Attributes": f"order={key}&cents=12&note=a%26b+c&gift=true&zip=007"}
        )
        assert await given.call_by_name("greeter", "greet", "Ada") == "Hello Ada"
        handle = await given.send_by_name("counter", "add", 1, key=key, type=int)
        assert await handle.result() == 1
        found = await client.find(order=key, cents=12, gift=True)
        assert {each.handler: each.attributes["note"] for each in found} == {"greet": "a&b c", "add": "a&b c"}
        (row, _) = rows(real, f"SELECT attributes FROM sys_invocation WHERE attributes ->> 'order' = '{key}'")
        assert json.loads(row["attributes"]) == {"order": key, "cents": 12, "note": "a&b c", "gift": True, "zip": "007"}
        for wrong in ("customer", "=x", "&".join(f"n{n}=1" for n in range(33)), f"a={'x' * 1025}"):
            with pytest.raises(IngressError, match="x-holdfast-attributes") as refused:
                await client.options(headers={"x-holdfast-attributes": wrong}).call_by_name("greeter", "greet", "Ada")
            assert refused.value.code == 400


async def test_the_client_finds_invocations_by_attribute(real, key, sold):
    async with Client(real.address) as client:
        (found,) = await client.find(customer=key, amount=12.5)
        assert (found.id, found.service, found.handler, found.key) == (sold, "greeter", "sell", None)
        assert (found.status, found.failed, found.attributes) == (
            "completed",
            False,
            {"customer": key, "amount": "12.5"},
        )
        assert await client.find(customer=f"{key}x") == []
        with pytest.raises(TypeError, match="at least one attribute"):
            await client.find()


def test_the_sync_client_finds_invocations_by_attribute(real, key, sold):
    with SyncClient(real.address) as client:
        assert [found.id for found in client.find(customer=key)] == [sold]


def test_logs_are_shown_on_request_and_in_sql(real, key, sold):
    logs = real.json("invocations", "describe", sold, "--logs")["logs"]
    assert [(line["level"], line["logger"], line["text"]) for line in logs] == [
        ("info", "holdfast.greeter", f"sells to {key}"),
        ("warning", "shop", f"packs\nfor {key}"),
    ]
    shown = real.done("invocations", "describe", sold, "--logs")
    assert f"WARNING shop packs\n  | for {key}" in shown
    assert "packs" not in real.done("invocations", "describe", sold)
    found = rows(real, f"SELECT level, text, attempt FROM sys_logs WHERE id = '{sold}' AND level = 'warning'")
    assert found == [{"level": "warning", "text": f"packs\nfor {key}", "attempt": 1}]


@pytest.mark.parametrize("setup", ["no handler", "two handlers", "its own filter"])
async def test_an_endpoint_in_another_program_keeps_log_lines(real, key, monkeypatch, setup):
    printed = io.StringIO()
    handlers = [] if setup == "no handler" else [logging.StreamHandler(printed), logging.StreamHandler(io.StringIO())]
    for handler in handlers:
        handler.setFormatter(logging.Formatter("%(service)s %(message)s", defaults={"service": "-"}))
    if setup == "its own filter":
        handlers[1].addFilter(InvocationFilter())
    monkeypatch.setattr(logging.getLogger(), "handlers", handlers)
    service = Service(f"bare{key[:8]}")

    @service.handler
    async def work(ctx: Context) -> None:
        ctx.log.warning("in the handler")
        await ctx.run(lambda: logging.getLogger("shop").warning("in a step"), name="log")

    async with Endpoint([service], connect=real.address, version=key).running(), Client(real.address) as client:
        handle = await client.send(work)
        await handle.result()
        logging.getLogger("shop").warning("elsewhere", extra={"service": "web"})
    lines = rows(real, f"SELECT * FROM sys_logs WHERE id = '{handle.id}'")
    [deployment] = rows(real, f"SELECT deployment_id FROM sys_service WHERE name = '{service.name}'")
    real.done("deployments", "remove", deployment["deployment_id"], "--force", "--yes")
    assert [line["text"] for line in lines] == ["in the handler", "in a step"]
    assert ("web elsewhere" in printed.getvalue()) == bool(handlers), "the program's own records are unchanged"
