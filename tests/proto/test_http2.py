"""Our HTTP/2 against the library `h2`, each at either end, on bytes that arrive in any pieces."""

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


class Heard(Receiver):
    """Remembers all, and is through with each piece at once."""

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
    """A connection of ours that remembers what it is asked."""

    def __init__(self, settings=SMALL):
        self.asked = {}
        self.connection = Connection(lambda: None, self.on_request, settings)

    def on_request(self, stream, head, ended):
        stream.receiver = self.asked[stream.id] = heard = Heard(stream)
        heard.on_head(head, ended)


def sent(connection):
    return b"".join(connection.take())


def theirs(client):
    peer = H2Connection(H2Configuration(client_side=client, header_encoding=None))
    peer.initiate_connection()
    return peer


def in_pieces(rng, data):
    while data:
        size = rng.choice((1, 8, 9, 100, 5_000, 10**6))
        yield data[:size]
        data = data[size:]


def open_stream(connection, block=None, end=False):
    heard = Heard()
    heard.stream = connection.open(block or request_block(b"POST", b"http", b"here", b"/a"), heard, end)
    return heard


def exchange(rng, ours, peer):
    """Until both have said all. Gives back what the peer heard."""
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


def send_theirs(peer, left, rng):
    """As much of the bodies as the windows allow; padding now and then."""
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
def test_a_client_and_h2_understand_each_other(seed):
    rng = random.Random(seed)
    ours, peer = Connection(lambda: None, settings=SMALL), theirs(client=False)
    peer.update_settings(
        {
            SettingCodes.INITIAL_WINDOW_SIZE: rng.choice((1_000, 65_535, 1_000_000)),
            SettingCodes.MAX_FRAME_SIZE: rng.choice((16_384, 50_000)),
        }
    )
    exchange(rng, ours, peer)
    questions, answers = bodies(rng, 8), bodies(rng, 8)
    fields = [(b"x-%d" % n, b"v" * rng.choice((1, 200, 9_000))) for n in range(3)]
    heard = [open_stream(ours, request_block(b"POST", b"http", b"here", b"/%d" % n, fields)) for n in range(8)]
    for one, body in zip(heard, questions, strict=True):
        half = rng.randrange(len(body) + 1)
        one.stream.send(body[:half])
        one.stream.send(body[half:], end=True)
    events = exchange(rng, ours, peer)
    peer.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 30_000})
    left = {}
    for one, body in zip(heard, answers, strict=True):
        peer.send_headers(one.stream.id, [(b":status", b"200"), (b"x-repeated", b"1"), (b"x-repeated", b"2")])
        left[one.stream.id] = body
    while any(body is not None for body in left.values()):
        send_theirs(peer, left, rng)
        events += exchange(rng, ours, peer)
    got = defaultdict(bytes)
    for event in events:
        if isinstance(event, DataReceived):
            got[event.stream_id] += event.data
    assert [got[one.stream.id] for one in heard] == questions
    assert [one.body for one in heard] == answers
    assert all(one.ended and one.head.headers[b"x-repeated"] == b"1, 2" for one in heard)
    asked = [event for event in events if isinstance(event, RequestReceived)]
    assert [dict(event.headers)[b":path"] for event in asked] == [b"/%d" % n for n in range(8)]
    assert all(dict(event.headers)[b"x-1"] == fields[1][1] for event in asked)
    assert not ours.streams, "all have ended"


@pytest.mark.parametrize("seed", range(12))
def test_a_server_and_h2_understand_each_other(seed):
    rng = random.Random(seed)
    server, peer = Server(), theirs(client=True)
    ours = server.connection
    questions, answers = bodies(rng, 8), bodies(rng, 8)
    left = {}
    for n, body in enumerate(questions):  # before our settings are known: with a table of headers
        fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"here"), (b":path", b"/%d" % n)]
        peer.send_headers(
            2 * n + 1,
            [*fields, (b"x-long", b"v" * (20_000 if n == 3 else 9)), (b"cookie", b"a=1"), (b"cookie", b"b=2")],
        )
        left[2 * n + 1] = body
    events = exchange(rng, ours, peer)
    while any(body is not None for body in left.values()):
        send_theirs(peer, left, rng)
        events += exchange(rng, ours, peer)
    assert [heard.body for heard in server.asked.values()] == questions
    assert [heard.head.path for heard in server.asked.values()] == [b"/%d" % n for n in range(8)]
    assert all(heard.ended and heard.head.headers[b"cookie"] == b"a=1; b=2" for heard in server.asked.values())
    for heard, body in zip(server.asked.values(), answers, strict=True):
        heard.stream.send_head(response_block(200, [(b"content-length", b"%d" % len(body))]))
        heard.stream.send(body)
        heard.stream.finish(fields_block([(b"x-sum", b"1")]))
    events += exchange(rng, ours, peer)
    got = defaultdict(bytes)
    for event in events:
        if isinstance(event, DataReceived):
            got[event.stream_id] += event.data
    assert [got[number] for number in server.asked] == answers
    assert sum(isinstance(event, ResponseReceived) for event in events) == 8
    assert sum(isinstance(event, TrailersReceived) for event in events) == 8
    assert not ours.streams


@pytest.mark.parametrize("seed", range(60))
def test_garbage_closes_the_connection_and_raises_nothing(seed):
    rng = random.Random(seed)
    peer = theirs(client=True)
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
    heard = open_stream(client)
    client.receive(rng.randbytes(200))
    assert client.closed
    assert heard.lost


def connected(settings=SMALL):
    """A client of ours, greeted."""
    ours = Connection(lambda: None, settings=settings)
    ours.receive(settings_frame({}))
    ours.take()
    return ours


def test_many_streams_of_a_slow_peer_take_turns():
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


def test_a_body_waits_while_the_network_does_and_its_sender_hears_when_it_left():
    ours = connected()
    heard = open_stream(ours)
    ours.take()
    ours.writable = False
    heard.stream.send(b"hello")
    assert sent(ours) == b""
    assert heard.stream.buffered_bytes == 5
    ours.writable = True
    assert sent(ours).endswith(b"hello")
    assert heard.drained == 1


def test_a_frame_above_the_limit_is_refused_when_announced():
    ours = connected()
    heard = open_stream(ours)
    ours.receive(HEAD.pack(20_000 >> 8, 20_000 & 255, 0, 0, 1))
    assert ours.closed
    assert "20000 bytes" in str(heard.lost)
    assert ErrorCode.FRAME_SIZE_ERROR.to_bytes(4, "big") in sent(ours)


def test_goaway_gives_back_what_was_not_begun_and_lets_the_rest_end():
    ours, rooms = connected(), []
    first, second = open_stream(ours), open_stream(ours)
    ours.on_room = lambda: rooms.append(ours.has_room)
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


def test_a_refused_stream_may_be_asked_again_and_a_cancelled_one_may_not():
    ours = connected()
    refused, cancelled = open_stream(ours), open_stream(ours)
    ours.receive(frame(3, 0, 1, (7).to_bytes(4, "big")) + frame(3, 0, 3, (8).to_bytes(4, "big")))
    assert (refused.lost.unprocessed, cancelled.lost.unprocessed) == (True, False)


def test_an_early_answer_stands_when_the_peer_wants_no_more_of_the_question():
    ours = connected()
    heard = open_stream(ours)
    ours.receive(frame(1, 5, 1, response_block(413)) + frame(3, 0, 1, bytes(4)))
    assert heard.head.status == 413
    assert heard.lost is None
    assert heard.stream.closed


def test_streams_beyond_what_the_peer_allows_wait():
    ours, rooms = Connection(lambda: None), []
    ours.receive(settings_frame({3: 1}))
    ours.on_room = lambda: rooms.append(ours.has_room)
    heard = open_stream(ours, end=True)
    assert not ours.has_room
    ours.receive(frame(1, 5, 1, response_block(200)))
    assert heard.ended
    assert rooms == [True]


def test_a_server_refuses_streams_beyond_its_own_limit_so_that_they_may_be_asked_again():
    server, peer = Server(Settings(streams_max=1)), theirs(client=True)
    head = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
    peer.send_headers(1, head)
    peer.send_headers(3, head, end_stream=True)
    events = exchange(random.Random(1), server.connection, peer)
    (reset,) = [event for event in events if isinstance(event, StreamReset)]
    assert (reset.stream_id, reset.error_code) == (3, ErrorCodes.REFUSED_STREAM)
    assert list(server.asked) == [1]


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(frame(6, 0, 0, bytes(8)), id="pings"),
        pytest.param(settings_frame({}), id="settings"),
        pytest.param(frame(2, 0, 1, bytes(5)), id="priorities"),
        pytest.param(frame(0, 0, 1), id="empty data"),
    ],
)
def test_a_flood_of_frames_that_carry_nothing_ends_the_connection(kind):
    server = Server()
    block = request_block(b"POST", b"http", b"here", b"/")
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 1, block))
    for _ in range(3_000):
        server.connection.receive(kind)
        server.connection.take()
    assert not server.connection.closed, "one at a time is no flood"
    server.connection.receive(kind * 3_000)
    assert server.connection.closed
    assert "nothing" in str(server.asked[1].lost)


def test_a_peer_that_reads_no_answers_gets_few_of_them():
    server = Server()
    server.connection.receive(PREFACE + settings_frame({}))
    server.connection.writable = False
    for _ in range(3_000):
        server.connection.receive(frame(6, 0, 0, bytes(8)))
    assert server.connection.closed
    assert len(sent(server.connection)) < 40_000


def test_streams_that_are_begun_and_taken_back_at_once_are_a_flood():
    server = Server()
    server.connection.receive(PREFACE + settings_frame({}))
    block = request_block(b"GET", b"http", b"here", b"/")
    both = [frame(1, 5, n, block) + frame(3, 0, n, (8).to_bytes(4, "big")) for n in range(1, 6_001, 2)]
    server.connection.receive(b"".join(both))
    assert server.connection.closed
    assert len(server.asked) < 2_500


def test_headers_without_end_end_the_connection():
    server = Server(Settings(header_bytes_max=10_000))
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 0, 1, request_block(b"GET", b"http", b"a", b"/")))
    server.connection.receive(frame(9, 0, 1, fields_block([(b"a", bytes(9_000))])) * 2)
    assert server.connection.closed
    assert not server.asked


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
    assert list(server.asked) == [3]
    assert frame(3, 0, 1, (1).to_bytes(4, "big")) in sent(server.connection)


def test_a_body_that_differs_from_its_announced_length_is_refused():
    server = Server()
    block = request_block(b"POST", b"http", b"here", b"/", [(b"content-length", b"5")])
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 1, block) + frame(0, 1, 1, b"1234"))
    assert not server.asked[1].ended
    assert "4 bytes" in str(server.asked[1].lost)


def test_a_body_above_its_limit_is_refused():
    ours = connected()
    heard = open_stream(ours)
    heard.stream.body_bytes_max = 10
    ours.receive(frame(1, 4, 1, response_block(200)) + frame(0, 0, 1, bytes(8)) + frame(0, 0, 1, bytes(8)))
    assert "more than 10 bytes" in str(heard.lost)


def test_a_peer_that_ignores_flow_control_loses_the_stream():
    server = Server(Settings(stream_window_bytes=20_000))
    block = request_block(b"POST", b"http", b"here", b"/")
    server.connection.receive(PREFACE + settings_frame({}) + frame(1, 4, 1, block))
    server.asked[1].on_data = lambda data, ended: None  # nothing is consumed
    server.connection.receive(frame(0, 0, 1, bytes(15_000)) * 2)
    assert "flow control" in str(server.asked[1].lost)


def test_a_mistake_in_one_receiver_does_not_touch_the_others():
    ours = connected()
    bad, good = open_stream(ours), open_stream(ours)
    bad.on_head = None
    ours.receive(frame(1, 5, 1, response_block(200)) + frame(1, 5, 3, response_block(201)))
    assert good.head.status == 201
    assert bad.lost


def test_blocks_are_remembered_only_while_they_mean_the_same():
    """The same bytes, first without and then with a table behind them."""
    peer, server = theirs(client=True), Server(Settings())
    server.connection.receive(peer.data_to_send())
    for n in range(6):
        fields = [(b":method", b"GET"), (b":scheme", b"http"), (b":authority", b"a"), (b":path", b"/")]
        peer.send_headers(2 * n + 1, [*fields, (b"x-n", b"%d" % (n // 2))], end_stream=True)
        server.connection.receive(peer.data_to_send())
    assert [heard.head.headers[b"x-n"] for heard in server.asked.values()] == [b"0", b"0", b"1", b"1", b"2", b"2"]


def test_a_ping_is_answered():
    ours, peer, pongs = connected(), theirs(client=False), []
    ours.on_pong = lambda: pongs.append(1)
    peer.receive_data(sent(Connection(lambda: None)))
    ours.ping()
    peer.receive_data(sent(ours))
    peer.ping(b"12345678")
    ours.receive(peer.data_to_send())
    assert pongs == [1]
    assert any(isinstance(event, PingAckReceived) for event in peer.receive_data(sent(ours)))


def test_a_server_that_leaves_ends_when_its_streams_have():
    server, client = Server(), Connection(lambda: None)
    first = open_stream(client, end=True)
    server.connection.receive(sent(client))
    server.connection.leave()
    late = open_stream(client, end=True)
    server.connection.receive(sent(client))
    assert list(server.asked) == [1]
    assert not server.connection.closed
    server.asked[1].stream.send_head(response_block(200), end=True)
    assert server.connection.closed
    client.receive(sent(server.connection))
    assert first.head.status == 200
    assert late.lost.unprocessed
    assert client.closed


@pytest.mark.parametrize("sizes", [(0,), (1_024,), (65_536, 100), (100, 4_096), (1_024, 0)])
def test_a_peer_may_shrink_the_header_table_at_any_time(sizes):
    rng, server, peer = random.Random(1), Server(), theirs(client=True)
    for size in sizes:
        peer.update_settings({SettingCodes.HEADER_TABLE_SIZE: size})
        exchange(rng, server.connection, peer)
        number = peer.get_next_available_stream_id()
        fields = [(":method", "GET"), (":scheme", "http"), (":authority", "here"), (":path", "/a")]
        peer.send_headers(number, fields, end_stream=True)
        exchange(rng, server.connection, peer)
        server.asked[number].stream.send_head(response_block(200), end=True)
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
    server.asked[5].stream.reset()
    server.connection.receive(data)
    assert server.connection.closed == closes
