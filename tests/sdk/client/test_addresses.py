"""Which address a client chooses, without any socket."""

from __future__ import annotations

import asyncio
import random
import socket
from collections import Counter
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from holdfast._client import addresses
from holdfast._client.addresses import Address, candidates, in_order, resolve
from holdfast_proto.network.dialling import first_connection


@pytest.mark.parametrize(
    ("known", "failed", "orders"),
    [
        ("abc", "", "abc acb bac bca cab cba"),
        ("abc", "a", "bca cba"),
        ("abc", "ba", "cba"),
        ("abc", "cab", "cab"),
        ("a", "a", "a"),
        ("bc", "ab", "cb"),  # The name no longer resolves to a.
        ("ABc", "", "AcB BcA"),  # Capitals are IPv6.
        ("Ab", "A", "bA"),
    ],
)
def test_the_order_is_random_with_failed_addresses_last(known: str, failed: str, orders: str) -> None:
    def named(letters: str) -> list[Address]:
        return [Address(f"ipv{6 if each.isupper() else 4}:{each}") for each in letters]

    source = random.Random(1)
    drawn = (in_order(named(known), named(failed), source) for _ in range(600))
    seen = Counter("".join(each.target[-1] for each in order) for order in drawn)
    assert sorted(seen) == orders.split()
    assert min(seen.values()) > 0.6 * max(seen.values())


async def test_programs_with_the_same_seed_choose_differently() -> None:
    target, state = "ipv4:" + ",".join(f"127.0.0.1:{port}" for port in range(1, 30)), random.getstate()
    first = [each async for each in candidates(target)]
    random.setstate(state)
    assert [each async for each in candidates(target)] != first
    with pytest.raises(NotImplementedError):
        addresses.RANDOM.getstate()  # A fork has nothing to copy.


NODES = [("ipv6:[::1]:1", "nodes:1"), ("ipv4:127.0.0.2:1", "nodes:1")]


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("ipv4:127.0.0.1:1, 127.0.0.2:2,", [("ipv4:127.0.0.1:1", ""), ("ipv4:127.0.0.2:2", "")]),
        ("ipv6:///[::1]:1,[::1]:2", [("ipv6:[::1]:1", ""), ("ipv6:[::1]:2", "")]),
        ("127.0.0.1:2,nodes:1,unknown:1", [("127.0.0.1:2", ""), *NODES, ("unknown:1", "")]),
        *((each, NODES) for each in ("nodes:1", "dns:nodes:1", "dns:///nodes:1")),
        *(
            (each, [(each, "")])
            for each in ("unknown:1", "127.0.0.1:1", "[::1]:1", "dns://127.0.0.9/nodes:1", "unix:a,b", "xds:///nodes")
        ),
    ],
)
async def test_the_addresses_of_a_target(target: str, expected: object, monkeypatch: pytest.MonkeyPatch) -> None:
    def look_up(host: str, port: int, **_: Any) -> list[Any]:
        if host == "unknown":
            raise socket.gaierror
        return [(0, 0, 0, "", (each, port)) for each in ("::1", "127.0.0.2", "127.0.0.2")]

    monkeypatch.setattr("socket.getaddrinfo", look_up)
    assert await resolve(target) == expected


@pytest.mark.parametrize(
    ("behaviours", "outcome", "attempts"),
    [
        ("answers refuses", "answers", 1),
        ("refuses answers", "answers", 2),
        ("silent refuses answers", "answers", 3),
        ("late answers", "answers", 2),
        ("late refuses", "late", 2),
        ("silent silent silent silent silent answers", "answers", 4),
        ("refuses refuses", "ConnectionRefusedError", 2),
        ("silent malformed", "ValueError", 2),
    ],
)
async def test_the_first_connection_wins_and_nothing_else_stays_open(
    behaviours: str, outcome: str, attempts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast_proto.network.dialling.HEAD_START_SECONDS", 0.001)
    tried: list[str] = []
    connected: list[str] = []
    another, tasks = asyncio.Event(), asyncio.all_tasks()

    async def offered() -> AsyncGenerator[Address]:
        for each in behaviours.split():
            yield Address(each)

    async def connect(address: Address) -> str:
        tried.append(behaviour := address.target)
        if behaviour in ("silent", "late"):
            await (another if behaviour == "late" else asyncio.Event()).wait()
        another.set()
        if behaviour in ("refuses", "malformed"):
            raise ConnectionRefusedError if behaviour == "refuses" else ValueError
        connected.append(behaviour)
        return behaviour

    async def close(connection: str) -> None:
        connected.remove(connection)

    try:
        await close(got := await first_connection(offered(), connect, close))
    except (OSError, ValueError) as error:
        got = type(error).__name__
    assert (got, len(tried), connected, asyncio.all_tasks() - tasks) == (outcome, attempts, [], set())
