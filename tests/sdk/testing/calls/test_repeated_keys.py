"""A request that repeats an idempotency key matches the first one whatever the order of its dicts."""

import zlib
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, model_serializer

from holdfast import Context, Event, IngressError, Service, TerminalError
from holdfast._values.order import sorting_dicts
from holdfast.testing import Engine
from holdfast_cluster.core.ingress.grpc_api import GrpcIngress
from tests.sdk.testing.step_tools import unconsumed


@dataclass
class Auction:
    lot: str
    bids: dict[str, int]


auctions = Service("auctions")
closed = Event("auction.closed", Auction)
FIRST, REORDERED = Auction("a", {"zoe": 9, "al": 1, "mo": 5}), Auction("a", {"mo": 5, "zoe": 9, "al": 1})
OTHER = Auction("a", {"zoe": 1, "al": 9, "mo": 5})


@auctions.handler
async def bidders(ctx: Context, auction: Auction) -> list[str]:
    return list(auction.bids)


@auctions.handler(journal_retention=0)
async def bidders_without_journal(ctx: Context, auction: Auction) -> list[str]:
    return list(auction.bids)


@auctions.handler
async def relay(ctx: Context, auction: Auction) -> list[str]:
    return await ctx.options(idempotency_key="k").call(bidders, auction)


class Compressed:
    encode, decode = staticmethod(zlib.compress), staticmethod(zlib.decompress)


CLIENTS = {"old": sorting_dicts, "new": nullcontext}
"""Old clients have stored keys with sorted dicts and no digest."""
codecs = pytest.mark.parametrize("codec", [None, Compressed()], ids=["plain", "coded"])
handlers = pytest.mark.parametrize("handler", [bidders, bidders_without_journal], ids=["journal", "digest"])
pairs = pytest.mark.parametrize(("first", "second"), [("old", "new"), ("new", "old"), ("new", "new")])


def store_no_digests(patch):
    """Make the node store keys as its first releases did, without the clients' digests."""
    for name in ("Invoke", "Publish"):
        method = getattr(GrpcIngress, name)

        def without_digest(self, request, context, method=method):
            request.ClearField("sorted_digest")
            return method(self, request, context)

        patch.setattr(GrpcIngress, name, without_digest)


async def code_of(request):
    with pytest.raises(IngressError) as error:
        await request
    return error.value.code


@codecs
@handlers
@pairs
async def test_only_a_call_with_an_equal_argument_matches(first, second, handler, codec):
    async with Engine([auctions], codec=codec) as engine:
        keyed = engine.options(idempotency_key="k")
        with CLIENTS[first]():
            result = await keyed.call(handler, FIRST)
        assert result == (["zoe", "al", "mo"] if first == "new" else ["al", "mo", "zoe"])
        with CLIENTS[second]():
            assert await keyed.call(handler, REORDERED) == result
            assert (await keyed.send(handler, REORDERED)).previously_accepted
            assert await keyed.call_by_name("auctions", handler.name, REORDERED) == result
            assert await code_of(keyed.call(handler, OTHER)) == await code_of(keyed.send(handler, OTHER)) == 422


class Open(BaseModel, extra="allow"):
    meta: dict[str, Any] = {}


class Wrapped(BaseModel):
    numbers: Any

    @model_serializer(mode="wrap")
    def write(self, handler):
        return handler(self)


@dataclass
class Outer:
    inner: Open


@codecs
@pytest.mark.parametrize(
    "make",
    [
        lambda numbers: Open(meta={"numbers": numbers}),
        lambda numbers: Open(numbers=numbers),
        lambda numbers: Wrapped(numbers=numbers),
        lambda numbers: Outer(Open(numbers=numbers)),
    ],
    ids=["any", "extra", "serializer", "nested"],
)
async def test_the_order_of_a_set_does_not_count_anywhere_in_a_model(make, codec):
    service = Service("sets")

    @service.handler
    async def take(ctx: Context, value: type(make([]))) -> str:
        return str(ctx.uuid())

    one, other = make({*[0, 8]}), make({*[8, 0]})  # The numbers collide, so each set keeps its order.
    assert take.encode_input(one) != take.encode_input(other), "journals hold these bytes"
    async with Engine([service], codec=codec) as engine:
        keyed = engine.options(idempotency_key="set")
        assert await keyed.call(take, one) == await keyed.call(take, other)
        keyed = engine.options(idempotency_key="list")
        await keyed.call(take, make([0, 8]))
        assert await code_of(keyed.call(take, make([8, 0]))) == 422


@pairs
async def test_only_an_equal_event_matches(first, second):
    async with Engine([auctions]) as engine:
        with CLIENTS[first]():
            assert not (await engine.publish(closed["a"], FIRST, idempotency_key="k")).previously_accepted
        with CLIENTS[second]():
            assert (await engine.publish(closed["a"], REORDERED, idempotency_key="k")).previously_accepted
            assert await code_of(engine.publish(closed["a"], OTHER, idempotency_key="k")) == 422


@codecs
@handlers
@pytest.mark.parametrize("first", CLIENTS)
async def test_a_retry_matches_a_key_that_was_stored_without_a_digest(first, handler, codec, monkeypatch):
    async with Engine([auctions], codec=codec) as engine:
        keyed = engine.options(idempotency_key="k")
        with monkeypatch.context() as patch:
            store_no_digests(patch)
            with CLIENTS[first]():
                result = await keyed.call(handler, FIRST)
                await engine.publish(closed["a"], FIRST, idempotency_key="k")
        assert await code_of(keyed.call(handler, OTHER)) == 422
        assert await keyed.call(handler, FIRST) == result
        assert (await engine.publish(closed["a"], FIRST, idempotency_key="k")).previously_accepted


async def test_handlers_and_clients_match_each_other_without_an_unconsumed_message():
    async with Engine([auctions]) as engine:
        assert await engine.call(relay, FIRST) == await engine.call(relay, REORDERED) == ["zoe", "al", "mo"]
        assert await engine.call(bidders, REORDERED, idempotency_key="k") == ["zoe", "al", "mo"]
        assert await unconsumed(engine) == []
        with pytest.raises(TerminalError, match="with other input"):
            await engine.call(relay, OTHER)


@pytest.mark.parametrize(
    ("body", "matches"),
    [
        (b'{"bids": {"a": 1, "b": 2}, "lot": "x"}', True),
        (b'{"lot":"x","bids":{"b":2.0,"a":1}}', True),
        (b'{"lot":"x","bids":{"b":2.00000000000000000001,"a":1}}', False),
        (b'{"lot":"x","bids":{"b":2,"a":true}}', False),
        (b'{"lot":"x","bids":{"b":2,"a":1}', False),
        (b'{"lot":"\xff"}', False),
        (b'{"a":' * 100_000, False),
    ],
    ids=["reordered", "float", "fraction", "boolean", "truncated", "not-utf-8", "deep"],
)
async def test_json_from_any_caller_may_differ_only_in_its_notation(body, matches):
    async with Engine([auctions]) as engine:
        keyed = engine.options(idempotency_key="k", headers={"content-type": "application/json"})
        await keyed.call_by_name("auctions", "bidders", b'{"lot":"x","bids":{"b":2,"a":1}}')
        again = keyed.call_by_name("auctions", "bidders", body)
        assert await again == ["b", "a"] if matches else await code_of(again) == 422
