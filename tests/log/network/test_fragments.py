"""Large payloads arrive whole and in their group's order, while other messages pass them."""

from __future__ import annotations

import random

import pytest

from holdfast_log import Entry, EntryKind
from holdfast_log.network import fragments, transport_network
from holdfast_log.network.fragments import FragmentQueue, Reassembly
from holdfast_log.network.message_codec import BadMessage, encode_batch
from holdfast_log.network.messages import LINK_TERM, LinkMessage, Parcel
from holdfast_log.network.patience import BYTES_PER_SECOND, HALF_LIFE_SECONDS, SECONDS_MAX, Patience
from holdfast_log.network.transport_network import SendQueue
from holdfast_log.raft.message import Append, Heartbeat
from holdfast_proto import fabric_pb2 as pb

WHOLE = 200


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragments, "FRAGMENT_BYTES", 50)
    monkeypatch.setattr(fragments, "WHOLE_BYTES_MAX", WHOLE)
    monkeypatch.setattr(transport_network, "WHOLE_BYTES_MAX", WHOLE)


def patience() -> Patience:
    return Patience(lambda: 0.0)


def append(group: int, *payloads: bytes) -> Parcel:
    entries = tuple(Entry(1, index, EntryKind.NORMAL, each) for index, each in enumerate(payloads, 1))
    return Parcel(group, Append("a", "b", 1, 0, 0, entries, 0))


def beat(group: int, number: int = 0) -> Parcel:
    return Parcel(group, Heartbeat("a", "b", 1, number, 0))


@pytest.mark.parametrize("seed", range(20))
def test_all_messages_arrive_unchanged_and_only_heartbeats_pass_others_of_their_group(seed: int) -> None:
    rng, large = random.Random(seed), FragmentQueue(1 << 20, 1_000, patience())
    queue, reassembly = SendQueue(1 << 20, 1_000, large), Reassembly("a", "b", 10_000, patience())
    sent: list[Parcel] = []
    received: list[Parcel] = []
    while len(sent) < 100 or queue:
        if len(sent) < 100 and rng.random() < 0.3:
            group, sizes = rng.randrange(3), rng.choices((0, 9, WHOLE, WHOLE + 1, 250, 333), k=rng.randrange(4))
            payloads = tuple(map(rng.randbytes, sizes))
            link = Parcel(group, LinkMessage("a", "b", LINK_TERM, payloads))
            sent.append(rng.choice((beat(group, len(sent)), append(group, *payloads), link)))
            assert not queue.put(sent[-1:])
        elif queue:
            batch = encode_batch(small) if (small := queue.take(300)) else large.take()
            received += reassembly.receive(pb.Batch.FromString(batch.SerializeToString()))

    def ordered(parcels: list[Parcel]) -> list[Parcel]:
        return sorted(parcels, key=lambda each: (each.group, type(each.message) is Heartbeat))

    assert ordered(received) == ordered(sent)


def test_heartbeats_and_other_groups_do_not_wait_for_a_large_entry() -> None:
    queue = SendQueue(1_000, 100, FragmentQueue(10_000, 100, patience()))
    queue.put([append(1, bytes(5_000)), append(1, b"next"), beat(1), append(2, b"other")])
    assert queue.take(1_000) == [beat(1), append(2, b"other")]


def test_the_queue_of_large_messages_is_bounded() -> None:
    queue = SendQueue(1_000, 100, FragmentQueue(10_000, 3, patience()))
    assert queue.put([append(group, bytes(4_000)) for group in range(3)]) == [2]
    assert queue.put([append(0), append(1)]) == [1]


def fragment(content: bytes, size: int = 0) -> pb.Batch:
    return pb.Batch(fragment=pb.Fragment(content=content, size=size))


def completed(*positions: int) -> pb.Batch:
    batch = encode_batch([append(1, b"")])
    batch.fragmented.extend(positions)
    return batch


@pytest.mark.parametrize(
    "batches",
    [
        [fragment(b"x", 1_001)],
        [fragment(bytes(600), 600), fragment(b"x", 600)],
        [fragment(b"x")],
        [fragment(b"x", 5), fragment(b"")],
        [fragment(b"x", 2), fragment(b"xx")],
        [completed(0)],
        [fragment(b"x", 1), fragment(b"x", 2), completed(0)],
        [fragment(b"x", 1), completed(1)],
    ],
)
def test_fragments_that_do_not_fit_are_refused(batches: list[pb.Batch]) -> None:
    reassembly = Reassembly("a", "b", 1_000, patience())
    for batch in batches[:-1]:
        assert not reassembly.receive(batch)
    with pytest.raises(BadMessage):
        reassembly.receive(batches[-1])


def test_patience_grows_with_the_bytes_up_to_a_limit_and_fades() -> None:
    now = 0.0
    given = Patience(lambda: now)
    assert given.seconds == 0
    given.add(BYTES_PER_SECOND)
    assert given.seconds == 1
    given.add(100 * BYTES_PER_SECOND)
    assert given.seconds == SECONDS_MAX
    now = 10 * HALF_LIFE_SECONDS
    assert given.seconds < 0.01
