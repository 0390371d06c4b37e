"""Which calls take the lane, on a real node; all others are answered as ever."""

from __future__ import annotations

import asyncio
import gc
import json
import sys
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import grpc.aio
import pytest
from msgspec.structs import replace

from examples.demo.processes import PORTS_PER_NODE, free_ports
from holdfast import Context, Endpoint, Limit, ObjectContext, Service, VirtualObject
from holdfast_cluster.config.loading import load
from holdfast_cluster.http.http_message import Request
from holdfast_cluster.ingress.ingress_http import CallsOfTurn, IngressHttp
from holdfast_cluster.node.node import Node
from holdfast_cluster.routing.question import Asked, Call
from holdfast_cluster.routing.remote_node import ForwardedRequest
from holdfast_cluster.security.tokens import digest, make_token
from holdfast_partition_processor.lane import leading
from holdfast_partition_processor.lane.leading import Lane
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto import ingress_pb2_grpc
from tests.cluster.ingress.raw_http import RawClient, connect
from tests.waiting import until

if TYPE_CHECKING:
    from holdfast_proto.ingress_pb2_grpc import IngressAsyncStub

JSON = "application/json"
bench = Service("bench")
model = Service("model", limit=4)
tenants = Service("tenants", limit=Limit(2, "tenant:{input}"))
parcels = Service("parcels", limit=Limit(None, "tenant:{input.tenant}", rate="1000/s"))
door = VirtualObject("door")


@bench.handler
async def greet(ctx: Context, name: str) -> str:
    return await ctx.run(lambda: f"Hello {name}")


@model.handler(limit=2, expires="1m")
async def ask(ctx: Context, name: str) -> str:
    return await ctx.run(lambda: f"Hello {name}")


@model.handler(limit=Limit(2, "of:{input}"))
async def tell(ctx: Context, name: str) -> str:
    return await ctx.run(lambda: f"Hello {name}")


@door.handler
async def knock(ctx: ObjectContext, name: str) -> str:
    return f"{ctx.key} is open, {name}"


@tenants.handler
async def serve(ctx: Context, tenant: str) -> str:
    return await ctx.run(lambda: f"Hello {tenant}")


@parcels.handler
async def weigh(ctx: Context, parcel: bytes) -> int:
    return len(parcel)


@pytest.fixture
def begun(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Calls that were let into the lane."""
    calls: list[Any] = []
    begin = Lane.begin
    monkeypatch.setattr(Lane, "begin", lambda lane, new: (calls.extend(new), begin(lane, new))[1])
    return calls


async def limits_are_free(node: Node) -> None:
    """Between partitions room comes back by a message, a moment after the answer."""
    async with asyncio.timeout(10):
        while any(list(p.storage.scan(t.LIMITS, b"")) for p in node.processors.values()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("path", "headers", "together"),
    [
        ("bench/greet", {}, True),
        ("bench/greet", {"x-own": "1"}, True),
        ("bench/greet", {"idempotency-key": "k"}, False),
        ("bench/greet", {"x-holdfast-attributes": "customer=c-7"}, False),
        ("model/ask", {}, True),
        ("model/tell", {}, False),  # one of its limits, of:Bob, is kept in another partition
        ("tenants/serve", {}, True),
    ],
)
async def test_a_call_that_asks_for_more_goes_alone(
    tmp_path: Path, begun: list[Any], path: str, headers: dict[str, str], together: bool
) -> None:
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench, model, tenants]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            for name in ("Ada", "Bob"):  # the first one finds no session yet
                answer = await client.ask(
                    "POST", f"/{path}", json.dumps(name).encode(), content_type="application/json", **headers
                )
                assert answer.body == f'"Hello {name}"'.encode()
                headers = {key: value + "2" for key, value in headers.items()}
            assert [call.value for call in begun] == ([b'"Bob"'] if together else [])
            rows = [row for p in node.processors.values() for _, row in p.storage.scan(t.INVOCATIONS, b"")]
            assert [row.journal_length for row in rows] == [4, 4]
            await limits_are_free(node)
    finally:
        await node.stop()


async def test_sends_go_together_and_stay_while_their_result_is_awaited(
    tmp_path: Path, begun: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leading, "STAY_SECONDS", 60.0)
    slow, entered, go_on = Service("slow"), [], asyncio.Event()

    async def wait() -> None:
        await go_on.wait()

    @slow.handler
    async def job(ctx: Context, name: str) -> str:
        entered.append(name)
        await ctx.run(wait)
        return name

    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench, slow]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            await by_http(node, {})  # there is a session
            begun.clear()
            ids = []
            for path, name in (*[("send", name) for name in NAMES], *[("send?delay=1h", "late")] * 3):
                sent = await client.ask("POST", f"/slow/job/{path}", b'"%b"' % name.encode(), content_type=JSON)
                assert (sent.status, json.loads(sent.body)["status"]) == (202, "Accepted")
                ids.append(json.loads(sent.body)["invocationId"])
            assert len(begun) == len(NAMES)
            attached = asyncio.create_task(client.ask("GET", f"/restate/invocation/{ids[len(NAMES) - 1]}/attach"))
            await until(lambda: any(each._waiters.invocations for each in node.processors.values()))
            assert any(each.lane.holds(begun[-1].id) for each in node.processors.values())
            go_on.set()
            assert json.loads((await attached).body) == NAMES[-1]
            assert entered.count(NAMES[-1]) == 1
    finally:
        await node.stop()


@pytest.mark.parametrize(
    ("path", "headers"), [("door/front/knock/send", {}), ("door/front/knock", {"idempotency_key": "k"})]
)
async def test_what_begins_alone_runs_in_a_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, headers: dict[str, str]
) -> None:
    values, ended = [], Lane.ended
    monkeypatch.setattr(Lane, "ended", lambda *said: (values.extend(said[3]), ended(*said))[1])
    monkeypatch.setattr(leading, "STAY_SECONDS", 60.0)
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench, door]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            await by_http(node, {})  # there is a session
            values.clear()
            first = await client.ask("POST", f"/{path}", b'"Ada"', content_type=JSON, **headers)
            await until(lambda: values)
            if headers:
                again = await client.ask("POST", f"/{path}", b'"Ada"', content_type=JSON, **headers)
                other = await client.ask("POST", f"/{path}", b'"Bob"', content_type=JSON, **headers)
                assert [first.body, again.body, other.status] == [*values * 2, 422]
            assert values == [b'"front is open, Ada"']
    finally:
        await node.stop()


async def test_all_are_answered_when_a_key_is_purged_and_used_again_in_the_same_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leading, "STAY_SECONDS", 60.0)
    node = await Node.start(
        load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0, "node.partitions": 1})
    )
    try:
        async with Endpoint([bench, door]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            await by_http(node, {})  # there is a session
            submit, first = node.processors[0].submit, []

            def and_more(command: c.Command, *receipt: Any) -> None:
                submit(command, *receipt)
                if type(command) is c.Invoke and command.idempotency_key == "a":
                    first.append(command)
                if type(command) is c.EndMany and first and first[0].id in command.ids:
                    begin = first.pop()
                    again = [replace(begin, by_id=b"%d" % number, request=900 + number) for number in range(3)]
                    for more in (c.Purge(begin.id), again[0], c.Kill(begin.id), c.Purge(begin.id), *again[1:]):
                        submit(more)

            monkeypatch.setattr(node.processors[0], "submit", and_more)
            for key in "abc":
                client.request("POST", f"/door/{key}/knock", b'"Ada"', content_type=JSON, idempotency_key=key)
            async with asyncio.timeout(20):
                answers = [json.loads((await client.answer()).body) for _ in range(3)]
            assert answers == [f"{key} is open, Ada" for key in "abc"]
            await until(lambda: not node.invokers[0].in_flight and not node.lanes[0]._calls)
    finally:
        await node.stop()


async def test_a_call_that_goes_alone_keeps_its_place_among_those_of_its_turn(tmp_path: Path) -> None:
    till, ran = VirtualObject("till"), []

    @till.handler(limit=Limit(5, "of:{input}"))
    async def alone(ctx: ObjectContext, number: int) -> None:
        await ctx.run(ran.append, number)

    @till.handler
    async def together(ctx: ObjectContext, number: int) -> None:
        await ctx.run(ran.append, number)

    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([till]).running("127.0.0.1:0") as port, AsyncExitStack() as stack:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            clients = [await stack.enter_async_context(connect(node.http.port)) for _ in range(4)]
            for handler in ("alone", "together") * 4:  # until their heads are known
                await clients[0].ask("POST", f"/till/k/{handler}", b"0", content_type=JSON)
            ran.clear()
            arrived, take = [], CallsOfTurn._begin
            with pytest.MonkeyPatch.context() as watched:
                watched.setattr(
                    CallsOfTurn,
                    "_begin",
                    lambda turn: (arrived.extend(int(each[2]) for each in turn.asked), take(turn)),
                )
                for number, client in enumerate(clients):
                    client.request(
                        "POST", f"/till/k/{('alone', 'together')[number % 2]}", b"%d" % number, content_type=JSON
                    )
                await asyncio.gather(*[client.answer() for client in clients])
            assert ran == arrived
    finally:
        await node.stop()


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_requests_to_an_object_run_in_the_order_in_which_they_arrive(tmp_path: Path, nodes: int) -> None:
    """Some take the lane. Others can't: they are sent, have a key, are large, or find it full."""
    queue, ran, dice = VirtualObject("queue"), defaultdict(list), Random(1)

    @queue.handler
    async def take(ctx: ObjectContext, number: int) -> None:
        await ctx.run(ran[ctx.key].append, number)

    async def pipelined(client: RawClient, key: str, kinds: tuple[str, ...]) -> None:
        for number, kind in enumerate(dice.choices(kinds, k=30)):
            path = f"/queue/{key}/take{'/send' if kind == 'send' else ''}"
            headers = {"idempotency_key": str(number)} if kind == "key" else {}
            body = b"%d" % number + b" " * 70_000 * (kind == "large")
            client.request("POST", path, body, content_type=JSON, **headers)
            if dice.random() < 0.1:
                await asyncio.sleep(0)
        await until(lambda: len(ran[key]) == 30, 60)

    first = free_ports(PORTS_PER_NODE * nodes)
    common = {"node.partitions": 3, "invoker.concurrent_attempts_max": 20}
    if nodes > 1:
        places = ",".join(f"n{n}=127.0.0.1:{first + PORTS_PER_NODE * n + 3}" for n in range(nodes))
        common |= {"cluster.nodes": places}
    own = [
        {"node.name": f"n{n}", "node.data_dir": str(tmp_path / str(n)), "listen.port_base": first + PORTS_PER_NODE * n}
        for n in range(nodes)
    ]
    cluster = await asyncio.gather(*[Node.start(load(None, {}, common | each)) for each in own])
    try:
        await until(lambda: all(node.router.ready for node in cluster), 60)
        async with Endpoint([queue]).running("127.0.0.1:0") as port:
            leader = next(node for node in cluster if node.router.local(0))
            await leader.deployment_admin.register(f"127.0.0.1:{port}")
            await until(lambda: all("queue" in node.catalog.services for node in cluster))
            for number, kinds in enumerate([("call",), ("call", "key"), ("call",) * 5 + ("send", "large")] * 3):
                async with connect(dice.choice(cluster).http.port) as one, connect(cluster[0].http.port) as two:
                    await asyncio.gather(pipelined(one, f"a{number}", kinds), pipelined(two, f"b{number}", kinds))
        assert {key: found for key, found in ran.items() if found != list(range(30))} == {}
    finally:
        await asyncio.gather(*[node.stop() for node in cluster])


async def test_calls_that_other_nodes_send_to_the_leader_go_together_there(tmp_path: Path, begun: list[Any]) -> None:
    first = free_ports(3 * PORTS_PER_NODE)
    bases = {name: first + number * PORTS_PER_NODE for number, name in enumerate("abc")}
    members = ",".join(f"{name}=127.0.0.1:{base + 3}" for name, base in bases.items())
    settings: dict[str, Any] = {"cluster.nodes": members, "security.insecure": True}
    configs = [
        load(None, {}, {**settings, "node.name": name, "node.data_dir": str(tmp_path / name), "listen.port_base": base})
        for name, base in bases.items()
    ]
    nodes = await asyncio.gather(*map(Node.start, configs))
    try:
        async with Endpoint([door]).running("127.0.0.1:0") as port:
            await nodes[0].deployment_admin.register(f"127.0.0.1:{port}")
            for again in (False, True):  # by then each leader has a session with the app
                for node in nodes:
                    async with connect(node.http.port) as client:
                        for key in range(8):  # in all partitions
                            path, body = f"/door/{key}/knock", b'"Ada"'
                            answer = await client.ask("POST", path, body, content_type="application/json")
                            assert (answer.status, answer.body) == (200, b'"%d is open, Ada"' % key), again
            assert {type(call.client).__name__ for call in begun} == {"HttpCall", "ForwardedRequest"}
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


class Elsewhere:
    """A node that asks for a client."""

    def __init__(self, node: Node) -> None:
        self.answers: list[Any] = []
        self.done = self.answers.append
        self.waits = lambda number: True
        self.led_here = lambda request: node.router.local(request.partition)


async def test_a_call_that_comes_by_two_ways_at_once_is_answered_on_both(tmp_path: Path, begun: list[Any]) -> None:
    """Its node asked by way of another, and then the leader itself, which had just come back."""
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([door]).running("127.0.0.1:0") as port:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            async with connect(node.http.port) as client:
                for _ in range(2):
                    await client.ask("POST", "/door/front/knock", b'"Ada"', content_type="application/json")
            command = begun[-1].begins()
            command = replace(command, id=command.id[:8] + bytes(reversed(command.id[8:])))
            partition = node.router.partition_of(command.id)
            ways = Elsewhere(node), Elsewhere(node)
            for way in ways:
                request = ForwardedRequest(way, Asked(1, partition, Call(command)))
                if not node.router.gathers(request, command, partition):
                    node.router.local(partition).ask(request)
            async with asyncio.timeout(10):
                while not all(way.answers for way in ways):  # noqa: ASYNC110 - what is waited for has no event
                    await asyncio.sleep(0.01)
            assert [way.answers[0].answer.value for way in ways] == [b'"front is open, Ada"'] * 2
    finally:
        await node.stop()


NAMES = ("Ada", "Bob", "Cyd", "Dan")  # clients say the same head again and again, and it is remembered


async def by_http(node: Node, headers: dict[str, str], path: str = "/bench/greet") -> list[bytes]:
    async with connect(node.http.port) as client:
        answers = [
            await client.ask("POST", path, f'"{name}"'.encode(), content_type="application/json", **headers)
            for name in NAMES
        ]
    return [answer.body for answer in answers]


def asked(name: str) -> pb.InvokeRequest:
    return pb.InvokeRequest(target=pb.Target(service="bench", handler="greet"), body=f'"{name}"'.encode())


async def by_grpc(node: Node, headers: dict[str, str]) -> list[bytes]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{node.grpc.port}") as channel:
        stub: IngressAsyncStub = ingress_pb2_grpc.IngressStub(channel)  # type: ignore[assignment]
        return [(await stub.Invoke(asked(name), metadata=tuple(headers.items()))).value for name in NAMES]


async def by_grpc_stream(node: Node, headers: dict[str, str]) -> list[bytes]:
    async with grpc.aio.insecure_channel(f"127.0.0.1:{node.grpc.port}") as channel:
        call: Any = ingress_pb2_grpc.IngressStub(channel).InvokeStream(metadata=tuple(headers.items()))
        answers = []
        for name in NAMES:
            await call.write(pb.InvokeBatch(requests=[asked(name)]))
            answers += [response.value for response in (await call.read()).responses]
        await call.done_writing()
    return answers


@pytest.mark.parametrize("guarded", [False, True])
@pytest.mark.parametrize("ask", [by_http, by_grpc, by_grpc_stream])
async def test_calls_go_together_however_they_come(tmp_path: Path, begun: list[Any], ask: Any, guarded: bool) -> None:
    """Also those that show a token: nothing of that goes with them."""
    token, settings = make_token("app"), {"node.data_dir": str(tmp_path), "listen.port_base": 0}
    if guarded:
        tokens = tmp_path / "tokens.toml"
        tokens.write_text(f'[app]\nrole = "ingress"\nsha256 = "{digest(token)}"\n')
        settings["security.tokens"] = str(tokens)
    node = await Node.start(load(None, {}, settings))
    try:
        async with Endpoint([bench]).running("127.0.0.1:0") as port:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            answers = await ask(node, {"authorization": f"Bearer {token}"} if guarded else {})
        assert answers == [f'"Hello {name}"'.encode() for name in NAMES]
        assert [call.value for call in begun] == [f'"{name}"'.encode() for name in NAMES[1:]]
        assert not any(token.encode() in call.headers for call in begun)
    finally:
        await node.stop()


async def test_calls_go_together_whose_bodies_name_their_limits(tmp_path: Path, begun: list[Any]) -> None:
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([tenants, model]).running("127.0.0.1:0") as port:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            rounds = await asyncio.gather(*[by_http(node, {}, "/tenants/serve") for _ in range(8)])
            assert rounds == [[f'"Hello {name}"'.encode() for name in NAMES]] * 8
            names = {call.value: call.plan.head.flow.uses[0].name for call in begun}
            assert names.items() >= {(f'"{name}"'.encode(), f"tenant:{name}") for name in NAMES[1:]}
            assert await by_http(node, {}, "/model/tell") == rounds[0], "those with limits in two partitions go alone"
        await limits_are_free(node)
    finally:
        await node.stop()


async def test_limits_are_named_by_any_input(tmp_path: Path, begun: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_cluster.ingress.gathering.HEADS_MAX", 10)
    deep = b'{"tenant": "Ada", "box": ' + b"[" * 5_000 + b"]" * 5_000 + b"}"
    names = {b'{"tenant": "Ada"}': "Ada", b'{"tenant": 7}': "7", b'{"tenant": [7]}': "[7]", b"no JSON": ""}
    names[deep] = "" if sys.version_info < (3, 13) else "Ada"  # later ones can read deeper
    names |= {b'{"tenant": "%d"}' % number: str(number) for number in range(20)}
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([parcels]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            for body in [*names, *names]:
                answer = await client.ask("POST", "/parcels/weigh", body)
                assert (answer.status, answer.body) == (200, b"%d" % len(body))
            assert {call.value: call.plan.head.flow.uses[0].name for call in begun} == {
                body: f"tenant:{name}" for body, name in names.items()
            }
            assert len(node.ingress.callee("parcels", "weigh", None).plan.under) <= 11, "they are not kept for ever"
    finally:
        await node.stop()


async def test_a_bug_met_by_one_call_leaves_nobody_without_an_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([tenants]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")

            async def status(body: bytes) -> int:
                return (await client.ask("POST", "/tenants/serve", body, content_type="application/json")).status

            assert [await status(b'"Ada"') for _ in range(3)] == [200] * 3
            with monkeypatch.context() as broken:
                broken.setattr(node.ingress.gathering, "under", lambda *_: 1 / 0)
                assert await asyncio.wait_for(status(b'"Bob"'), 5) == 500
            assert await asyncio.wait_for(status(b'"Cid"'), 5) == 200
        assert "calls of tenants/serve failed" in caplog.text
    finally:
        await node.stop()


async def test_heads_are_known_again_after_a_change_of_the_catalog(
    tmp_path: Path, begun: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    looked_at: list[bytes] = []
    handle = IngressHttp._handle
    monkeypatch.setattr(
        IngressHttp, "_handle", lambda self, request, to: (looked_at.append(request.body), handle(self, request, to))
    )
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench]).running("127.0.0.1:0") as port, Endpoint([door]).running("127.0.0.1:0") as other:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            assert len(await by_http(node, {})) == len(await by_http(node, {})) == len(NAMES)
            looked_at.clear()
            await node.deployment_admin.register(f"127.0.0.1:{other}")
            assert await by_http(node, {}) == [f'"Hello {name}"'.encode() for name in NAMES]
        assert looked_at == [b'"Ada"']
        assert not any(b"Ada" in each.body for each in gc.get_objects() if type(each) is Request), "none is kept"
    finally:
        await node.stop()


async def test_what_was_wrong_with_a_request_is_wrong_with_the_next_one_like_it(
    tmp_path: Path, begun: list[Any]
) -> None:
    """Its head is known by then, and looked at no more."""
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        async with Endpoint([bench]).running("127.0.0.1:0") as port, connect(node.http.port) as client:
            await node.deployment_admin.register(f"127.0.0.1:{port}")
            for body, kind, status in ((b"x=1", "text/csv", 400), (b'"Ada"', "application/json", 200)) * 4:
                assert (await client.ask("POST", "/bench/greet", body, content_type=kind)).status == status
            node.ingress.options = replace(node.ingress.options, requests_outstanding_max=0)
            for _ in NAMES:
                assert (
                    await client.ask("POST", "/bench/greet", b'"Ada"', content_type="application/json")
                ).status == 429
        assert len(begun) == 3
    finally:
        await node.stop()
