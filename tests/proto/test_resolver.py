"""Look-ups are shared and bounded, and hold up nothing else. A silent address does not hide the others."""

import asyncio
import socket
import subprocess
import sys

import pytest

from holdfast_proto.network import dialling, resolver
from holdfast_proto.network.resolver import resolve
from tests.name_server import name_server  # noqa: F401

FIRST, SECOND = ("127.0.0.1", 80), ("127.0.0.2", 80)


@pytest.fixture
def names(name_server, monkeypatch):  # noqa: F811
    monkeypatch.setattr(resolver, "FRESH_ANSWER_SECONDS_MAX", 0)
    return name_server


async def test_callers_share_a_look_up_which_survives_the_cancellation_of_one(names):
    first, *others = [asyncio.create_task(resolve("node.test", 80)) for _ in range(50)]
    await asyncio.sleep(0)
    first.cancel()
    assert FIRST in await resolve("localhost", 80)
    names.answering.set()
    assert (await asyncio.gather(*others), names.questions) == ([[FIRST]] * 49, 1)


async def test_a_look_up_that_hangs_fails_and_is_not_shared_any_longer(names, monkeypatch):
    monkeypatch.setattr(resolver, "RESOLVE_SECONDS_MAX", 0)
    for count in (1, 2):
        with pytest.raises(socket.gaierror):
            await resolve("node.test", 80)
        await names.asked(count)


@pytest.mark.parametrize(("error", "expected"), [(socket.EAI_AGAIN, [FIRST]), (socket.EAI_NONAME, [SECOND])])
async def test_a_caller_that_redials_gets_the_previous_answer_unless_the_name_was_removed(names, error, expected):
    names.answering.set()
    await resolve("node.test", 80)
    names.error = error
    with pytest.raises(socket.gaierror):
        await resolve("node.test", 80)
    names.answering.clear()
    names.error, names.addresses = 0, ["127.0.0.2"]
    hurried, patient = (asyncio.create_task(resolve("node.test", 80, redials=each)) for each in (True, False))
    for _ in range(10):
        await asyncio.sleep(0)
    names.answering.set()
    assert (await hurried, await patient) == (expected, [SECOND])


def test_a_process_exits_during_a_look_up():
    program = """if True:
        import asyncio, socket, time
        from holdfast_proto.network.resolver import resolve
        socket.getaddrinfo = lambda *_, **__: time.sleep(3600)
        async def main():
            await asyncio.wait([asyncio.create_task(resolve("node.test", 80))], timeout=0)
        asyncio.run(main())
    """
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=60, check=True).stderr == b""


async def test_a_silent_address_is_passed_and_its_socket_is_closed(monkeypatch):
    loop, silent = asyncio.get_running_loop(), []
    sock_connect = loop.sock_connect

    async def connect(sock, address):
        if address[0] == "127.0.0.2":
            silent.append(sock)
            await loop.create_future()
        await sock_connect(sock, address)

    monkeypatch.setattr(loop, "sock_connect", connect)
    monkeypatch.setattr(dialling, "HEAD_START_SECONDS", 0)
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        transport, _ = await dialling.create_connection(asyncio.Protocol, [("127.0.0.2", port), ("127.0.0.1", port)])
        assert transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        transport.abort()
    assert [each.fileno() for each in silent] == [-1]


async def test_the_end_of_an_overdue_look_up_leaves_its_successor_shared(names, monkeypatch):
    names.answering.set()
    threads = []
    monkeypatch.setattr(resolver, "start_thread", lambda run, _: threads.append(run))
    with monkeypatch.context() as overdue:
        overdue.setattr(resolver, "RESOLVE_SECONDS_MAX", -1)
        _, successor = (resolver._look_up("node.test", 80) for _ in range(2))
    threads[0]()
    assert resolver._look_up("node.test", 80) is successor
    threads[1]()
    assert await successor.outcome == [FIRST]


async def test_the_error_for_several_addresses_names_its_cause():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    with pytest.raises(ConnectionRefusedError, match="Connection refused"):
        await dialling.create_connection(asyncio.Protocol, [("127.0.0.1", port), ("::1", port)])
