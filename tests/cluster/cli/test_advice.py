"""The advice after a failure completes the invocation on the fixed code, served by embedded endpoints."""

from __future__ import annotations

import asyncio
import re
import shlex

import pytest

from holdfast import Context, Endpoint, RetryableError, RetryPolicy, Service, TerminalError
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.waiting import eventually


def pin_to_deployment() -> None: ...


def version(name, *, broken, backs_off=False):
    service = Service(name)

    @service.handler(retry=RetryPolicy(max_attempts=5 if backs_off else 1))
    async def pay(ctx: Context) -> str:
        await ctx.run(pin_to_deployment)
        if broken:
            raise RetryableError("no rate", after=3600)
        return "paid"

    return service


def advice_of_status(real, name, invocation):
    return eventually(
        lambda: re.search(rf"`holdfast (invocations resume --service {name} [^`]*)`", real.cli("status").out), "advice"
    )[1]


def advice_of_why(real, name, invocation):
    return eventually(
        lambda: re.search(r"`holdfast (invocations resume[^`]*)`", real.done("invocations", "why", invocation)),
        "advice",
    )[1]


def advice_of_log(real, name, invocation):
    return eventually(
        lambda: re.search(rf"`holdfast (invocations resume --service {name} [^`]*)`", real.process.log.read_text()),
        "advice",
    )[1]


def advice_for_failing_handler(real, name, invocation):
    advice_of_why(real, name, invocation)  # It has failed by now.
    trouble = pb.Trouble(kind=pb.Trouble.BACKING_OFF, service=name, handler="pay", invocations=2)
    return re.search(r"`holdfast ([^`]*)`", describe(trouble).remedy)[1]


@pytest.mark.parametrize(
    ("advice_of", "backs_off"),
    [
        (advice_of_status, False),
        (advice_of_log, False),
        (advice_of_why, False),
        (advice_of_why, True),
        (advice_for_failing_handler, True),
    ],
)
async def test_the_advice_runs_the_fixed_deployment(real, key, advice_of, backs_off):
    name = f"pay{key[:8]}"

    def scenario(old, new):
        real.done("deployments", "register", f"127.0.0.1:{old}")
        invocation = real.done("send", f"{name}/pay")
        advice = advice_of(real, name, invocation)
        real.done("deployments", "register", f"127.0.0.1:{new}")
        real.done(*shlex.split(advice), "--yes")
        assert real.done("invocations", "attach", invocation, "--timeout", "20s") == '"paid"'

    broken, fixed = version(name, broken=True, backs_off=backs_off), version(name, broken=False)
    async with Endpoint([broken]).running("127.0.0.1:0") as old, Endpoint([fixed]).running("127.0.0.1:0") as new:
        try:
            await asyncio.to_thread(scenario, old, new)
        finally:
            await asyncio.to_thread(remove_deployments_of, real, name)


@pytest.mark.parametrize("by_variable", [True, False])
async def test_an_embedded_endpoint_registers_itself(real, key, monkeypatch, by_variable):
    name = f"web{key[:8]}"
    if by_variable:
        monkeypatch.setenv("HOLDFAST_REGISTER", real.address)
    endpoint = Endpoint([version(name, broken=False)], **{} if by_variable else {"register": real.address})
    async with endpoint.running("127.0.0.1:0"):
        try:
            await asyncio.to_thread(eventually, lambda: real.cli("call", f"{name}/pay").code == 0, "it is registered")
        finally:
            await asyncio.to_thread(remove_deployments_of, real, name)


async def test_the_advice_for_a_mostly_failing_handler_resets_only_the_failures_since_it_began(real, key):
    service = Service(f"pay{key[:8]}")

    @service.handler
    async def pay(ctx: Context) -> None:
        raise TerminalError("declined")

    def advised(since_ms):
        trouble = pb.Trouble(kind=pb.Trouble.MOSTLY_FAILING, service=service.name, handler="pay", since_ms=since_ms)
        return [shlex.split(each) for each in re.findall(r"`holdfast ([^`]*)`", describe(trouble).remedy)]

    def scenario(port):
        real.done("deployments", "register", f"127.0.0.1:{port}")
        listing, reset = advised(wall_clock_ms())
        invocation = real.done("send", f"{service.name}/pay")
        eventually(lambda: invocation in real.done(*listing), "it is listed")
        assert real.json(*advised(wall_clock_ms() + 60_000)[1], "--yes")["done"] == []
        assert real.json(*reset, "--yes")["done"] == [invocation]

    async with Endpoint([service]).running("127.0.0.1:0") as port:
        try:
            await asyncio.to_thread(scenario, port)
        finally:
            await asyncio.to_thread(remove_deployments_of, real, service.name)


def remove_deployments_of(real, name):
    """Other tests share the node, and must not find endpoints that are down."""
    for deployment in real.json("deployments", "list")["deployments"]:
        if [service["name"] for service in deployment["services"]] == [name]:
            real.done("deployments", "remove", deployment["id"], "--force", "--yes")


def test_the_advice_at_a_quota_names_the_quota_instead_of_the_nodes_setting():
    advice = describe(pb.Trouble(kind=pb.Trouble.OVERLOADED, service="shop", circumstance=pb.Trouble.AT_QUOTA)).remedy
    assert "holdfast namespaces quota" in advice
    assert "ingress.backlog_max" not in advice
