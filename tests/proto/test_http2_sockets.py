"""HTTP/2 over real sockets, in the clear and over TLS."""

import asyncio
import ssl
from unittest.mock import Mock

import pytest
import trustme

from holdfast_proto.http2 import Http2Protocol, Receiver, connect, request_block, response_block
from holdfast_proto.http2.protocol import ALPN, READ_YIELD_BYTES


class Answer(Receiver):
    def __init__(self):
        self.body = b""
        self.done = asyncio.get_running_loop().create_future()

    def on_data(self, data, ended):
        self.body += data
        self.stream.consumed(len(data))
        if ended:
            self.done.set_result(self.body)

    def on_lost(self, error):
        self.done.set_exception(error)


class Echo(Receiver):
    def __init__(self, stream):
        self.stream = stream

    def on_data(self, data, ended):
        self.stream.consumed(len(data))
        self.stream.send(data, ended)


def echo(stream, head, ended):
    stream.receiver = Echo(stream)
    stream.send_head(response_block(200))


def ask(client, body):
    answer = Answer()
    answer.stream = client.connection.open(request_block(b"POST", b"http", b"here", b"/"), answer)
    answer.stream.send(body, end=True)
    return answer.done


@pytest.fixture(params=["plain", "tls"])
async def client(request):
    ours = theirs = None
    if request.param == "tls":
        authority = trustme.CA()
        ours, theirs = ssl.create_default_context(), ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        authority.configure_trust(ours)
        authority.issue_cert("localhost").configure_cert(theirs)
        theirs.set_alpn_protocols([ALPN])
    server = await asyncio.get_running_loop().create_server(lambda: Http2Protocol(echo), "127.0.0.1", 0, ssl=theirs)
    port = server.sockets[0].getsockname()[1]
    client = await connect("127.0.0.1", port, tls=ours, server_name="localhost")
    yield client
    client.close()
    server.close()


async def test_concurrent_bodies_of_any_size_are_echoed(client):
    bodies = [bytes((n,)) * size for n, size in enumerate([1, 100, 20_000] * 10 + [3_000_000] * 3)]
    assert await asyncio.wait_for(asyncio.gather(*[ask(client, body) for body in bodies]), 20) == bodies


async def test_output_of_one_loop_iteration_is_one_write(client):
    await ask(client, b"x")
    writes = []
    client._transport, transport = (
        type("Counted", (), {"write": lambda _, data: writes.append(data), "is_closing": lambda _: False})(),
        client._transport,
    )
    answers = [ask(client, b"hello") for _ in range(50)]
    await asyncio.sleep(0)
    client._transport = transport
    transport.write(b"".join(writes))
    await asyncio.gather(*answers)
    assert len(writes) == 1


async def test_keepalive_aborts_a_silent_connection():
    kept = []  # a writer that is dropped closes its connection
    server = await asyncio.start_server(lambda reader, writer: kept.append(writer), "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    client = await connect("127.0.0.1", port, keepalive_s=0.05, keepalive_timeout_s=0.05)
    with pytest.raises(Exception, match=r"silent for 0\.1 s"):
        await asyncio.wait_for(ask(client, b"x"), 5)
    kept[0].close()
    server.close()


async def test_keepalive_waits_for_a_peer_as_long_as_it_may_be_silent():
    kept, answers = [], [True, True, False]
    server = await asyncio.start_server(lambda reader, writer: kept.append(writer), "127.0.0.1", 0)
    client = await connect("127.0.0.1", server.sockets[0].getsockname()[1], keepalive_s=0.02, keepalive_timeout_s=0.02)
    client.may_be_silent = lambda: answers.pop(0)
    with pytest.raises(Exception, match="silent"):
        await asyncio.wait_for(ask(client, b"x"), 5)
    assert answers == []
    kept[0].close()
    server.close()


async def test_keepalive_counts_from_the_last_received_bytes():
    timers, now = [], 0.0
    transport = Mock(get_extra_info=lambda _: None, is_closing=lambda: False)
    transport.abort.side_effect = lambda: aborted_at.append(now)
    aborted_at = []
    protocol = Http2Protocol(keepalive_s=20, keepalive_timeout_s=10)
    protocol._loop = Mock(time=lambda: now, call_at=lambda when, call, *args: timers.append((when, call, args)))
    protocol._last_received_at = now
    protocol.connection_made(transport)
    now = 1.0
    protocol.data_received(b"")
    while timers:
        now, call, args = timers.pop()
        call(*args)
    assert aborted_at == [31.0]


async def test_large_read_pauses_reading_for_one_loop_iteration():
    protocol, transport = Http2Protocol(echo), Mock()
    transport.get_extra_info.return_value = None
    transport.is_closing.return_value = False
    protocol.connection_made(transport)
    protocol.connection = Mock()
    protocol.data_received(b"a little")
    assert not transport.pause_reading.called
    protocol.data_received(bytes(READ_YIELD_BYTES))
    assert transport.pause_reading.called
    assert not transport.resume_reading.called
    await asyncio.sleep(0)
    assert transport.resume_reading.called


async def test_nothing_is_written_after_an_abort():
    protocol, transport = Http2Protocol(), Mock(**{"is_closing.return_value": False})
    protocol.connection_made(transport)
    transport.write.reset_mock()
    protocol.abort("the peer does not read")
    protocol.flush()
    transport.write.assert_not_called()
