"""The listener, on uvloop as in production."""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import socket
from contextlib import ExitStack, closing
from itertools import pairwise

import pytest
import uvloop

from holdfast_log.runtime import connections
from holdfast_log.runtime.connections import ACCEPTS_PER_ITERATION, KEEP_ALIVE, Listener
from tests.waiting import until


class Taken(asyncio.Protocol):
    def __init__(self, transports: list) -> None:
        self._transports = transports

    def connection_made(self, transport) -> None:
        self._transports.append(transport)


def listener(stack: ExitStack, host: str = "127.0.0.1", port: int = 0) -> tuple[Listener, list]:
    taken: list = []
    stack.callback(lambda: [transport.abort() for transport in taken])
    return stack.enter_context(closing(Listener("tests", lambda: Taken(taken), host, port, None, 1_000))), taken


def connect(stack: ExitStack, port: int, count: int = 1) -> None:
    for _ in range(count):
        stack.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10))


def test_a_burst_of_clients_is_accepted_in_a_few_bounded_batches() -> None:
    """On a busy node each loop iteration takes milliseconds."""

    async def counts_by_iteration() -> list[int]:
        with ExitStack() as stack:
            server, taken = listener(stack)
            connect(stack, server.port, 120)
            counts = [0]
            while len(taken) < 120 and len(counts) < 1_000:
                await asyncio.sleep(0)
                counts.append(len(taken))
            return counts

    counts = uvloop.run(counts_by_iteration())
    assert counts[-1] == 120
    assert len(counts) < 10
    assert max(after - before for before, after in pairwise(counts)) <= ACCEPTS_PER_ITERATION


def test_accepted_connections_use_keepalive_and_nodelay() -> None:
    async def check() -> None:
        with ExitStack() as stack:
            server, taken = listener(stack)
            connect(stack, server.port)
            await until(lambda: taken)
            made = taken[0].get_extra_info("socket")
            assert made.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
            assert made.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            for name in filter(vars(socket).__contains__, KEEP_ALIVE):
                assert made.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) == KEEP_ALIVE[name]

    uvloop.run(check())


def test_clients_wait_in_the_backlog_while_file_descriptors_are_exhausted(monkeypatch, caplog) -> None:
    monkeypatch.setattr(connections, "ACCEPT_PAUSE_SECONDS", 0.05)

    async def starve() -> None:
        with ExitStack() as stack:
            server, taken = listener(stack)
            connect(stack, server.port, 3)
            lowest_free = os.dup(0)
            os.close(lowest_free)
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
            try:
                await until(lambda: "can't accept a connection" in caplog.text)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            assert len(caplog.records) == 1  # the listener does not spin
            await until(lambda: len(taken) == 3)

    uvloop.run(starve())


async def test_a_used_port_is_refused_until_its_listener_closes() -> None:
    with ExitStack() as stack:
        first, _ = listener(stack)
        with pytest.raises(OSError) as refused:
            listener(stack, port=first.port)
        assert refused.value.errno == errno.EADDRINUSE
        first.close()
        second, taken = listener(stack, port=first.port)
        connect(stack, second.port)
        await until(lambda: taken)


async def test_a_host_name_needs_only_one_local_address(monkeypatch) -> None:
    elsewhere, here = (socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM) for host in ("192.0.2.1", "127.0.0.1"))
    with ExitStack() as stack:
        with monkeypatch.context() as names:
            names.setattr(socket, "getaddrinfo", lambda *_, **__: elsewhere)
            with pytest.raises(OSError) as refused:
                listener(stack, "node")
            assert refused.value.errno == errno.EADDRNOTAVAIL
            names.setattr(socket, "getaddrinfo", lambda *_, **__: elsewhere + here)
            server, taken = listener(stack, "node")
        connect(stack, server.port)
        await until(lambda: taken)
