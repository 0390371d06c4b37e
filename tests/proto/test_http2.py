"""Tests our HTTP/2 against the `h2` library, as client and as server, with bytes that arrive in arbitrary pieces."""

import random
from collections import defaultdict

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    DataReceived,
    PingAckReceived,
    RequestReceived,
    ResponseReceived,
    StreamReset,
    TrailersReceived,
)
from h2.settings import SettingCodes

from holdfast_proto.http2 import Connection, Receiver, Settings, fields_block, request_block, response_block
from holdfast_proto.http2.frames import HEAD, PREFACE, ErrorCode, frame, settings_frame

SMALL = Settings(stream_window_bytes=40_000, connection_window_bytes=100_000)


class Recorder(Receiver):
    """Records all events of a stream, and consumes data immediately."""

    def __init__(self, stream=None):
        self.stream = stream
        self.head = self.trailers = self.lost = None
        self.body = b""
        self.ended = False
        self.drained = 0

    def on_head(self, head, ended):
        self.head, self.ended = head, ended

    def on_data(self, data, ended):
        self.body += data
        self.ended = ended
        self.stream.consumed(len(data))

    def on_trailers(self, head):
        self.trailers, self.ended = head, True

    def on_lost(self, error):
        self.lost = error

    def on_writable(self):
        self.drained += 1


class Server:
    """A server connection that records each request."""

    def __init__(self, settings=SMALL):
        self.requests = {}
        self.connection = Connection(lambda: None, self.on_request, settings)

    def on_request(self, stream, head, ended):
        stream.receiver = self.requests[stream.id] = recorder = Recorder(stream)
        recorder.on_head(head, ended)


def sent(connection):
    return b"".join(connection.take())


def h2_peer(client):
    peer = H2Connection(H2Configuration(client_side=client, header_encoding=None))
    peer.initiate_connection()
    return peer


def in_pieces(rng, data):
    while data:
        size = rng.choice((1, 8, 9, 100, 5_000, 10**6))
        yield data[:size]
        data = data[size:]


def open_stream(connection, block=None, end=False):
    recorder = Recorder()
    recorder.stream = connection.open(block or request_block(b"POST", b"http", b"here", b"/a"), recorder, end)
    return recorder


def exchange(rng, ours, peer):
    """Exchange bytes until neither side has output, and return the peer's events."""
    events = []
    back = peer.data_to_send()
    while (out := sent(ours)) or back:
        for piece in in_pieces(rng, back):
            ours.receive(piece)
        for piece in in_pieces(rng, out):
            for event in peer.receive_data(piece):
                events.append(event)
                if isinstance(event, DataReceived) and event.flow_controlled_length:
                    peer.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
        back = peer.data_to_send()
    return events


def send_from_peer(peer, left, rng):
    """Make the peer send as much of the bodies as the windows allow, with occasional padding."""
    for number in [number for number in left if left[number] is not None]:
        body = left[number]
        room = min(peer.local_flow_control_window(number), peer.max_outbound_frame_size)
        padding = rng.choice((None, None, 0, 7)) if room > 300 else None
        size = max(0, min(len(body), room - (8 if padding is not None else 0)))
        if size or not body:
            peer.send_data(number, body[:size], end_stream=size == len(body), pad_length=padding)
            left[number] = None if size == len(body) else body[size:]


def bodies(rng, count):
    return [rng.randbytes(rng.choice((0, 1, 100, 16_384, 70_000, 300_000))) for _ in range(count)]


@pytest.mark.parametrize("seed", range(12))
def test_client_interoperates_with_h2(seed):
    rng = random.Random(seed)
    ours, peer = Connection(lambda: None, settings=SMALL), h2_peer(client=False)
    peer.update_settings(
        {
            SettingCodes.INITIAL_WINDOW_SIZE: rng.choice((1_000, 65_535, 1_000_000)),
            SettingCodes.MAX_FRAME_SIZE: rng.choice((16_384, 50_000)),
        }
    )
    exchange(rng, ours, peer)
    request_bodies, response_bodies = bodies(rng, 8), bodies(rng, 8)
    fields = [(b"x-%d" % n, b"v" * rng.choice((1, 200, 9_000))) for n in range(3)]
    recorder = [open_stream(ours, request_block(b"POST", b"http", b"here", b"/%d" % n, fields)) for n in range(8)]
    for one, body in zip(recorder, request_bodies, strict=True):
        half = rng.randrange(len(body) + 1)
        one.stream.send(body[:half])
        one.stream.send(body[half:], end=True)
    events = exchange(rng, ours, peer)
    peer.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 30_000})
    left = {}
    for one, body in zip(recorder, response_bodies, strict=True):
        peer.send_headers(one.stream.id, [(b":status", b"200"), (b"x-repeated", b"1"), (b"x-repeated", b"2")])
        left[one.stream.id] = body
    while any(body is not None for body in left.values()):
        send_from_peer(peer, left, rng)
        events += exchange(rng, ours, peer)
    got = defaultdict(bytes)
    for event in events:
        if isinstance(event, DataReceived):
            got[event.stream_id] += event.data
    assert [got[one.stream.id] for one in recorder] == request_bodies
    assert [one.body for one in recorder] == response_bodies
    assert all(one.ended and one.head.headers[b"x-repeated"] == b"1, 2" for one in recorder)
    requests = [event for event in events if isinstance(event, RequestReceived)]
    assert [dict(event.headers)[b":path"] for event in requests] == [b"/%d" % n for n in range(8)]
    assert all(dict(event.headers)[b"x-1"] == fields[1][1] for event in requests)
    assert not ours.streams, "all have ended"


@pytest.mark.parametrize("seed", range(12))
def test_server_interoperates_with_h2(seed):
    rng = random.Random(seed)
    server, peer = Server(), h2_peer(client=True)
    ours = server.connection
    request_bodies, response_bodies = bodies(rng, 8), bodies(rng, 8)
    left = {}
    for n, body in enumerate(request_bodies):  # The peer has not seen our settings yet, so it uses the dynamic table.
        fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"here"), (b":path", b"/%d" % n)]
        peer.send_headers(
            2 * n + 1,
            [*fields, (b"x-long", b"v" * (20_000 if n == 3 else 9)), (b"cookie", b"a=1"), (b"cookie", b"b=2")],
        )
        left[2 * n + 1] = body
    events = exchange(rng, ours, peer)
    while any(body is not None for body in left.values()):
        send_from_peer(peer, left, rng)
        events += exchange(rng, ours, peer)
    assert [recorder.body for recorder in server.requests.values()] == request_bodies
    assert [recorder.head.path for recorder in server.requests.values()] == [b"/%d" % n for n in range(8)]
    assert all(
        recorder.ended and recorder.head.headers[b"cookie"] == b"a=1; b=2" for recorder in server.requests.values()
    )
    for recorder, body in zip(server.requests.values(), response_bodies, strict=True):
        recorder.stream.send_head(response_block(200, [(b"content-length", b"%d" % len(body))]))
        recorder.stream.send(body)
        recorder.stream.finish(fields_block([(b"x-sum", b"1")]))
    events += exchange(rng, ours, peer)
    got = defaultdict(bytes)
    for event in events:
        if isinstance(event, DataReceived):
            got[event.stream_id] += event.data
    assert [got[number] for number in server.requests] == response_bodies
    assert sum(isinstance(event, ResponseReceived) for event in events) == 8
    assert sum(isinstance(event, TrailersReceived) for event in events) == 8
    assert not ours.streams


@pytest.mark.parametrize("seed", range(60))
def test_garbage_closes_the_connection_and_raises_nothing(seed):
    rng = random.Random(seed)
    peer = h2_peer(client=True)
    peer.send_headers(1, [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")])
    peer.send_data(1, b"some body", end_stream=True)
    peer.ping(b"12345678")
    data = bytearray(peer.data_to_send() + settings_frame({4: 70_000}) + frame(8, 0, 0, b"\0\0\1\0"))
    for _ in range(rng.randrange(1, 6)):
        data[rng.randrange(len(PREFACE), len(data))] = rng.randrange(256)
    server = Server()
    for piece in in_pieces(rng, bytes(data) * 2):
        server.connection.receive(piece)
        server.connection.take()
    client = Connection(lambda: None)
    recorder = open_stream(client)
    client.receive(rng.randbytes(200))
    assert client.closed
    assert recorder.lost


def connected(settings=SMALL):
    """Return a client connection that has received the server's settings."""
    ours = Connection(lambda: None, settings=settings)
    ours.receive(settings_frame({}))
    ours.take()
    return ours


def test_streams_share_a_small_connection_window_fairly():
    ours = connected()
    big, small = open_stream(ours), open_stream(ours)
    big.stream.send(bytes(1_000_000), end=True)
    small.stream.send(bytes(50_000), end=True)
    ours.take()
    for _ in range(10):
        ours.receive(frame(8, 0, 0, (20_000).to_bytes(4, "big")))
        ours.take()
    assert small.stream.closed
    assert big.stream.buffered_bytes > 500_000


def test_body_is_buffered_while_unwritable_and_sender_is_notified_on_drain():
    ours = connected()
    recorder = open_stream(ours)
    ours.take()
    ours.writable = False
    recorder.stream.send(b"hello")
    assert sent(ours) == b""
    assert recorder.stream.buffered_bytes == 5
    ours.writable = True
    assert sent(ours).endswith(b"hello")
    assert recorder.drained == 1


def test_a_frame_above_the_limit_is_refused_when_announced():
    ours = connected()
    recorder = open_stream(ours)
    ours.receive(HEAD.pack(20_000 >> 8, 20_000 & 255, 0, 0, 1))
    assert ours.closed
    assert "20000 bytes" in str(recorder.lost)
    assert ErrorCode.FRAME_SIZE_ERROR.to_bytes(4, "big") in sent(ours)


def test_goaway_fails_unprocessed_streams_and_lets_the_others_finish():
    ours, rooms = connected(), []
    first, second = open_stream(ours), open_stream(ours)
    ours.on_capacity = lambda: rooms.append(ours.has_capacity)
    ours.receive(frame(7, 0, 0, (1).to_bytes(4, "big") + bytes(4) + b"restarting"))
    assert second.lost.unprocessed
    assert "restarting" in str(second.lost)
    assert rooms == [False]
    assert first.lost is None
    assert not ours.closed
    first.stream.send(b"", end=True)
    ours.receive(frame(1, 5, 1, response_block(204)))
    assert first.head.status == 204
    assert ours.closed


def test_refused_stream_is_safe_to_retry_but_cancelled_stream_is_not():
    ours = connected()
    refused, cancelled = open_stream(ours), open_stream(ours)
    ours.receive(frame(3, 0, 1, (7).to_bytes(4, "big")) + frame(3, 0, 3, (8).to_bytes(4, "big")))
    assert (refused.lost.unprocessed, cancelled.lost.unprocessed) == (True, False)


def test_early_response_survives_a_reset_of_the_unfinished_request():
    ours = connected()
    recorder = open_stream(ours)
    ours.receive(frame(1, 5, 1, response_block(413)) + frame(3, 0, 1, bytes(4)))
    assert recorder.head.status == 413
    assert recorder.lost is None
    assert recorder.stream.closed


def test_client_respects_the_peers_stream_limit():
    ours, rooms = Connection(lambda: None), []
    ours.receive(settings_frame({3: 1}))
    ours.on_capacity = lambda: rooms.append(ours.has_capacity)
    recorder = open_stream(ours, end=True)
    assert not ours.has_capacity
    ours.receive(frame(1, 5, 1, response_block(200)))
    assert recorder.ended
    assert rooms == [True]


def test_server_refuses_streams_beyond_its_limit_as_retryable():
    server, peer = Server(Settings(streams_max=1)), h2_peer(client=True)
    head = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
    peer.send_headers(1, head)
    peer.send_headers(3, head, end_stream=True)
    events = exchange(random.Random(1), server.connection, peer)
    (reset,) = [event for event in events if isinstance(event, StreamReset)]
    assert (reset.stream_id, reset.error_code) == (3, ErrorCodes.REFUSED_STREAM)
    assert list(server.requests) == [1]


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(frame(6, 0, 0, bytes(8)), id="pings"),
        pytest.param(settings_frame({}), id="settings"),
        pytest.param(frame(2, 0, 1, bytes(5)), id="priorities"),
        pytest.param(frame(0, 0, 1), id="empty data"),
    ],
)
def test_flood_of_control_frames_closes_the_connection(kind):
    server = Server()
    block = request_block(b"POST", b"http", b"here", b"/")
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 1, block))
    for _ in range(3_000):
        server.connection.receive(kind)
        server.connection.take()
    assert not server.connection.closed, "one frame per read is not a flood"
    server.connection.receive(kind * 3_000)
    assert server.connection.closed
    assert "too many frames" in str(server.requests[1].lost)


def test_pings_from_a_peer_that_does_not_read_are_bounded():
    server = Server()
    server.connection.receive(PREFACE + settings_frame({}))
    server.connection.writable = False
    for _ in range(3_000):
        server.connection.receive(frame(6, 0, 0, bytes(8)))
    assert server.connection.closed
    assert len(sent(server.connection)) < 40_000


def test_rapid_reset_flood_closes_the_connection():
    server = Server()
    server.connection.receive(PREFACE + settings_frame({}))
    block = request_block(b"GET", b"http", b"here", b"/")
    both = [frame(1, 5, n, block) + frame(3, 0, n, (8).to_bytes(4, "big")) for n in range(1, 6_001, 2)]
    server.connection.receive(b"".join(both))
    assert server.connection.closed
    assert len(server.requests) < 2_500


def test_endless_continuation_frames_close_the_connection():
    server = Server(Settings(header_bytes_max=10_000))
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 0, 1, request_block(b"GET", b"http", b"a", b"/")))
    server.connection.receive(frame(9, 0, 1, fields_block([(b"a", bytes(9_000))])) * 2)
    assert server.connection.closed
    assert not server.requests


@pytest.mark.parametrize(
    "fields",
    [
        [(b"Upper", b"1")],
        [(b"connection", b"close")],
        [(b"a", b"1\r\nb: 2")],
        [(b"content-length", b"-1")],
        [(b":path", b"/other")],
        [(b"", b"1")],
    ],
)
def test_a_malformed_request_is_refused_and_its_neighbour_is_not(fields):
    server = Server()
    good = request_block(b"GET", b"http", b"here", b"/")
    server.connection.receive(PREFACE + settings_frame({}))
    server.connection.receive(frame(1, 5, 1, good + fields_block(fields)) + frame(1, 5, 3, good))
    assert list(server.requests) == [3]
    assert frame(3, 0, 1, (1).to_bytes(4, "big")) in sent(server.connection)


def test_a_body_that_differs_from_its_announced_length_is_refused():
    server = Server()
    block = request_block(b"POST", b"http", b"here", b"/", [(b"content-length", b"5")])
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 1, block) + frame(0, 1, 1, b"1234"))
    assert not server.requests[1].ended
    assert "4 bytes" in str(server.requests[1].lost)


def test_a_body_above_its_limit_is_refused():
    ours = connected()
    recorder = open_stream(ours)
    recorder.stream.body_bytes_max = 10
    ours.receive(frame(1, 4, 1, response_block(200)) + frame(0, 0, 1, bytes(8)) + frame(0, 0, 1, bytes(8)))
    assert "more than 10 bytes" in str(recorder.lost)


def test_a_peer_that_ignores_flow_control_loses_the_stream():
    server = Server(Settings(stream_window_bytes=20_000))
    block = request_block(b"POST", b"http", b"here", b"/")
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 1, block))
    server.requests[1].on_data = lambda data, ended: None  # nothing is consumed
    server.connection.receive(frame(0, 0, 1, bytes(15_000)) * 2)
    assert "flow control" in str(server.requests[1].lost)


def test_exception_in_one_receiver_does_not_affect_other_streams():
    ours = connected()
    bad, good = open_stream(ours), open_stream(ours)
    bad.on_head = None
    ours.receive(frame(1, 5, 1, response_block(200)) + frame(1, 5, 3, response_block(201)))
    assert good.head.status == 201
    assert bad.lost


def test_header_cache_respects_the_dynamic_table():
    """The same bytes mean different headers once the dynamic table has changed."""
    peer, server = h2_peer(client=True), Server(Settings())
    server.connection.receive(peer.data_to_send())
    for n in range(6):
        fields = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
        peer.send_headers(2 * n + 1, [*fields, (b"x-n", b"%d" % (n // 2))], end_stream=True)
        server.connection.receive(peer.data_to_send())
    assert [recorder.head.headers[b"x-n"] for recorder in server.requests.values()] == [
        b"0",
        b"0",
        b"1",
        b"1",
        b"2",
        b"2",
    ]


def test_a_ping_is_answered():
    ours, peer, pongs = connected(), h2_peer(client=False), []
    peer.receive_data(sent(Connection(lambda: None)))
    ours.ping()
    ours.ping(lambda: pongs.append(1))
    peer.receive_data(sent(ours))
    peer.ping(b"12345678")
    ours.receive(peer.data_to_send())
    assert pongs == [1]
    assert any(isinstance(event, PingAckReceived) for event in peer.receive_data(sent(ours)))


def test_graceful_shutdown_closes_after_the_open_streams_end():
    server, client = Server(), Connection(lambda: None)
    first = open_stream(client, end=True)
    server.connection.receive(sent(client))
    server.connection.leave()
    late = open_stream(client, end=True)
    server.connection.receive(sent(client))
    assert list(server.requests) == [1]
    assert not server.connection.closed
    server.requests[1].stream.send_head(response_block(200), end=True)
    assert server.connection.closed
    client.receive(sent(server.connection))
    assert first.head.status == 200
    assert late.lost.unprocessed
    assert client.closed


@pytest.mark.parametrize("sizes", [(0,), (1_024,), (65_536, 100), (100, 4_096), (1_024, 0)])
def test_a_peer_may_shrink_the_header_table_at_any_time(sizes):
    rng, server, peer = random.Random(1), Server(), h2_peer(client=True)
    for size in sizes:
        peer.update_settings({SettingCodes.HEADER_TABLE_SIZE: size})
        exchange(rng, server.connection, peer)
        number = peer.get_next_available_stream_id()
        fields = [(":method", "GET"), (":scheme", "http"), (":authority", "here"), (":path", "/a")]
        peer.send_headers(number, fields, end_stream=True)
        exchange(rng, server.connection, peer)
        server.requests[number].stream.send_head(response_block(200), end=True)
        assert any(isinstance(event, ResponseReceived) for event in exchange(rng, server.connection, peer))


REQUEST = request_block(b"POST", b"http", b"here", b"/a")


@pytest.mark.parametrize(
    ("data", "closes"),
    [
        (frame(1, 5, 3, REQUEST), True),
        (frame(1, 5, 5, REQUEST), True),
        (frame(1, 5, 5, fields_block([(b"checksum", b"1")])), False),
        (frame(1, 0x25, 7, b"\0"), True),
        (frame(2, 0, 0, bytes(5)), True),
        (frame(2, 0, 7, bytes(4)), True),
        (frame(2, 0, 7, bytes(5)), False),
        (settings_frame({2: 2}), True),
    ],
    ids=["lower id", "same id", "late trailers", "cut priority", "priority of 0", "short priority", "priority", "push"],
)
def test_frames_after_a_reset_stream_end_the_connection_only_if_they_break_a_rule(data, closes):
    server = Server()
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 5, REQUEST))
    server.requests[5].stream.reset()
    server.connection.receive(data)
    assert server.connection.closed == closes
