"""Large messages between two sessions, whose messages and clock the test moves."""

import pytest

from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.sessions import session_fragments
from holdfast_proto.sessions.session import MIB, Limits, Session, SessionViolation
from holdfast_proto.sessions.session_fragments import (
    BURST_BYTES,
    FRAGMENT_BYTES_MAX,
    NARROW_SECONDS,
    SLOW_SECONDS,
    STUCK_SECONDS,
    WINDOW_BYTES_MIN,
    WINDOW_SECONDS,
)


class End(Session):
    """A session that keeps what its streams receive."""

    def __init__(self):
        super().__init__(Limits(), "end")
        self.pieces, self.now = [], 0.0
        self.clock, self.is_paced = lambda: self.now, True

    def accept(self, stream):
        return self

    def received(self, data):
        self.pieces.append(data)


def deliver(sender, receiver):
    messages = list(iter(sender.take, None))
    for message in messages:
        receiver.receive(message)
    return messages


def deliver_all(sender, receiver):
    messages = []
    while sent := deliver(sender, receiver):
        messages += sent
        deliver(receiver, sender)
    return messages


def connected():
    sender, receiver = End(), End()
    deliver_all(sender, receiver)
    return sender, receiver


def fragment(**fields):
    return ep.SessionFlush(fragment=ep.Fragment(**fields)).SerializeToString()


def test_pieces_of_all_sizes_arrive_in_order():
    sender, receiver = connected()
    pieces = [bytes([number]) * size for number, size in enumerate([1, MIB, 5, 40_000, 250_000, 17_000, MIB, 9])]
    for number, piece in enumerate(pieces, 1):
        sender.put(number, piece)
    deliver_all(sender, receiver)
    assert (receiver.pieces == pieces, sender.is_delivering) == (True, False)


def test_small_messages_need_no_receipts():
    sender, receiver = connected()
    for _ in range(100):
        sender.put(1, bytes(10_000))
        deliver(sender, receiver)
    assert (len(receiver.pieces), receiver.take()) == (100, None)


def test_fragments_grow_on_a_fast_link_and_stay_large_after_a_pause():
    sender, receiver = connected()
    sender.put(1, bytes(8 * MIB))
    assert max(map(len, deliver_all(sender, receiver))) == pytest.approx(FRAGMENT_BYTES_MAX, abs=20)
    sender.now += 2
    sender.put(1, bytes(100_000))
    assert (len(deliver(sender, receiver)), receiver.take()) == (1, None)


@pytest.mark.parametrize(("pause", "window"), [(2, WINDOW_BYTES_MIN), (NARROW_SECONDS, BURST_BYTES)])
def test_a_burst_needs_no_receipt_unless_one_was_recently_late(pause, window):
    sender, receiver = connected()
    sender.put(1, bytes(MIB))
    deliver(sender, receiver)
    assert list(map(len, receiver.pieces)) == [MIB]
    sender.now += WINDOW_SECONDS
    deliver(receiver, sender)
    sender.now += pause
    sender.put(1, bytes(4 * MIB))
    assert window <= sum(map(len, deliver(sender, receiver))) < 1.1 * window


@pytest.mark.parametrize("has_begun", [False, True])
def test_an_announced_silence_passes_a_large_message(has_begun):
    sender, receiver = connected()
    sender.put(1, bytes(4 * MIB))
    if has_begun:
        deliver(sender, receiver)
    sender.announce_silence(60_000)
    deliver(sender, receiver)
    assert (receiver.may_be_silent, receiver.pieces) == (True, [])


def test_neither_fragments_nor_receipts_wait_for_frames_to_gather():
    sender, receiver = connected()
    sender.put(1, bytes(4 * MIB))
    deliver(sender, receiver)
    for end in (sender, receiver):
        end.put(2, b"small")
        assert not end.can_gather


def test_both_ends_are_backed_up_only_while_a_slow_transfer_advances():
    sender, receiver = connected()

    def backed_up_after(seconds):
        sender.now = receiver.now = sender.now + seconds
        return {sender.is_backed_up, receiver.is_backed_up}

    sender.put(1, bytes(4 * MIB))
    deliver(sender, receiver)
    assert [backed_up_after(each) for each in (0, SLOW_SECONDS, STUCK_SECONDS)] == [{False}, {True}, {False}]
    deliver(receiver, sender)
    deliver(sender, receiver)
    assert backed_up_after(0) == {True}
    deliver(receiver, sender)
    deliver_all(sender, receiver)
    assert backed_up_after(0) == {False}


def test_an_end_that_stops_pacing_sends_the_rest_at_once():
    sender, receiver = connected()
    sender.put(1, bytes(4 * MIB))
    sender.put(2, bytes(4 * MIB))
    deliver(sender, receiver)
    sender.is_paced = False
    deliver(sender, receiver)
    assert list(map(len, receiver.pieces)) == [4 * MIB, 4 * MIB]


@pytest.mark.parametrize(
    "messages",
    [
        pytest.param([fragment(data=bytes(2_000))] * 3, id="too large together"),
        pytest.param([fragment(data=b"x")], id="too small"),
        pytest.param([fragment(data=b"\xff", is_last=True)], id="no message"),
        pytest.param([fragment(data=fragment(is_last=True), is_last=True)], id="nested"),
        pytest.param([ep.SessionFlush(receipts=1).SerializeToString()], id="unrequested receipt"),
    ],
)
def test_bad_fragments_and_receipts_end_the_session(monkeypatch, messages):
    monkeypatch.setattr(session_fragments, "MESSAGE_BYTES_MAX", 5_000)
    _, receiver = connected()
    for message in messages[:-1]:
        receiver.receive(message)
    with pytest.raises(SessionViolation):
        receiver.receive(messages[-1])
