"""Every message round-trips through the wire format, and invalid messages are refused."""

from __future__ import annotations

import random

import msgspec
import pytest
from google.protobuf.message import DecodeError

from holdfast_log import Entry, EntryKind
from holdfast_log.health.report import DiskPhase, DiskReport
from holdfast_log.network.hello import Hello
from holdfast_log.network.message_codec import (
    BadMessage,
    carries_bulk,
    decode_batch,
    decode_hello,
    encode_batch,
    encode_hello,
    message_bytes,
)
from holdfast_log.network.messages import (
    AskDismissal,
    Content,
    DiskMessage,
    Dismissal,
    FetchSnapshot,
    LinkMessage,
    NodeHeartbeat,
    Parcel,
    SnapshotChunk,
    SpaceLevel,
    SpaceReport,
    Standing,
    Verdict,
)
from holdfast_log.raft.membership import Configuration, SnapshotMeta
from holdfast_log.raft.message import (
    Append,
    AppendReply,
    Envelope,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from holdfast_log.raft.quorum import VoterSet
from holdfast_proto import fabric_pb2

HUGE = 2**63 + 5
ENVELOPE = ("a", "b", 7)
ENTRIES = (
    Entry(3, 11, EntryKind.NORMAL, b"one"),
    Entry(3, 12, EntryKind.NORMAL, b""),
    Entry(3, 13, EntryKind.CONFIG, b"config"),
    Entry(7, 14, EntryKind.EMPTY, b""),
    Entry(7, 15, EntryKind.NORMAL, bytes(range(256))),
)
JOINT = Configuration(VoterSet(frozenset("abc"), frozenset("bcd")), frozenset("ef"))
MESSAGES: list[Content] = [
    PreVote(*ENVELOPE, HUGE, 3),
    PreVoteReply(*ENVELOPE, True, forgetful=True),
    RequestVote(*ENVELOPE, 9, HUGE, transfer=True),
    VoteReply(*ENVELOPE, False, forgetful=True),
    Append(*ENVELOPE, 10, 2, ENTRIES, 9),
    Append(*ENVELOPE, 10, 2, (), HUGE),
    AppendReply(*ENVELOPE, 10),
    AppendReply(*ENVELOPE, 10, reject=True, hint_index=4, hint_term=2),
    Heartbeat(*ENVELOPE, 5, HUGE, quiesce=True, durable=4),
    HeartbeatReply(*ENVELOPE, HUGE, behind=True),
    HeartbeatReply(*ENVELOPE, 5, quiesced=True),
    LinkMessage(*ENVELOPE, (b"one", b"", b"two")),
    InstallSnapshot(*ENVELOPE, SnapshotMeta(9, 3, JOINT, HUGE)),
    SnapshotReply(*ENVELOPE, 9, True),
    TimeoutNow(*ENVELOPE),
    ReadIndex(*ENVELOPE, HUGE),
    ReadIndexReply(*ENVELOPE, HUGE, 9),
    FetchSnapshot(*ENVELOPE, 9, HUGE),
    SnapshotChunk(*ENVELOPE, 9, 4096, HUGE, b"content", 0xFFFFFFFF),
    SnapshotChunk(*ENVELOPE, 9, 0, 0, b"", 0, "it was replaced"),
    Standing(*ENVELOPE, HUGE, 9, flagged=True),
    Standing(*ENVELOPE, 1, 9, readmitted=True),
    Standing(*ENVELOPE, 1, 9, wants_standing=True),
    Verdict(*ENVELOPE, True, stranger=True, committed=(3, 70)),
    AskDismissal(*ENVELOPE, HUGE),
    Dismissal(*ENVELOPE, HUGE),
    SpaceReport(*ENVELOPE, SpaceLevel.FULL),
    NodeHeartbeat(*ENVELOPE, ((0, 2, HUGE), (7, 3, 1)), ((1, HUGE),)),
    DiskMessage(*ENVELOPE, DiskReport(DiskPhase.RECOVERING, 80, (1, 2, 3, HUGE))),
]


def over_the_wire(*parcels: Parcel) -> list[Parcel]:
    wire = encode_batch(parcels).SerializeToString()
    return decode_batch(fabric_pb2.Batch.FromString(wire), "a", "b")


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_a_message_round_trips(message: Content) -> None:
    [parcel] = over_the_wire(Parcel(65_535, message))
    assert parcel == Parcel(65_535, message)
    assert type(parcel.message) is type(message)


def test_every_message_is_covered() -> None:
    named = {cls for cls in Envelope.__subclasses__() if cls.__module__.startswith("holdfast_log")}
    assert named == {type(message) for message in MESSAGES}


def test_a_batch_preserves_groups_and_order() -> None:
    parcels = [Parcel(number % 5, message) for number, message in enumerate(MESSAGES)]
    assert over_the_wire(*parcels) == parcels


def test_message_size_includes_payloads_and_bulk_messages_are_identified() -> None:
    assert message_bytes(Append(*ENVELOPE, 10, 2, ENTRIES, 9)) > sum(len(entry.payload) for entry in ENTRIES)
    assert [type(message).__name__ for message in MESSAGES if carries_bulk(message)] == [
        "Append", "LinkMessage", "SnapshotChunk", "SnapshotChunk",
    ]  # fmt: skip


def test_a_hello_round_trips() -> None:
    hello = Hello("cluster", "node", b"0123456789abcdef", "host:1", b"boot", 3)
    assert decode_hello(fabric_pb2.Batch(hello=encode_hello(hello))) == hello
    assert decode_hello(fabric_pb2.Batch()) == Hello("", "", b"", "", b"", 0)


def test_a_hello_announces_each_feature_that_the_previous_release_asks_for() -> None:
    sent = encode_hello(Hello("cluster", "node", b"disk"))
    flags = ("checksums", "fragments", "space_reports", "disk_reports", "standing_first", "node_heartbeats", "pieces")
    assert [flag for flag in flags if not getattr(sent, flag)] == []


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (fabric_pb2.GroupMessage(group=1), "a kind that this release does not know"),
        (
            fabric_pb2.GroupMessage(append=fabric_pb2.Append(runs=[fabric_pb2.Append.Run(kind=9, count=0)])),
            "entries that can't be read",
        ),
        (
            fabric_pb2.GroupMessage(append=fabric_pb2.Append(runs=[fabric_pb2.Append.Run(kind=1, count=2**31)])),
            "entries that can't be read",
        ),
        (fabric_pb2.GroupMessage(append=fabric_pb2.Append(payloads=[b"x"])), "sent 1 entries, but declared 0"),
        (
            fabric_pb2.GroupMessage(install_snapshot=fabric_pb2.InstallSnapshot(configuration=b"?")),
            "offers a snapshot, but the payload of a CONFIG entry can't be read",
        ),
    ],
)
def test_an_invalid_message_is_refused(message: fabric_pb2.GroupMessage, words: str) -> None:
    with pytest.raises(BadMessage, match=words):
        decode_batch(fabric_pb2.Batch(messages=[message]), "a", "b")


def test_random_corruption_raises_only_decoding_errors() -> None:
    rng = random.Random(4)
    wire = bytearray(encode_batch([Parcel(1, message) for message in MESSAGES]).SerializeToString())
    for _ in range(3000):
        damaged = bytearray(wire)
        for _ in range(rng.randrange(1, 4)):
            damaged[rng.randrange(len(damaged))] = rng.randrange(256)
        try:
            batch = fabric_pb2.Batch.FromString(bytes(damaged))
        except DecodeError:  # gRPC turns it into a status
            continue
        try:
            decode_batch(batch, "a", "b")
        except BadMessage:
            continue


def test_messages_have_no_dict_and_are_not_gc_tracked() -> None:
    """A busy group creates thousands of messages per second."""
    for message in MESSAGES:
        assert isinstance(message, msgspec.Struct)
        assert not type(message).__struct_config__.gc
        assert not hasattr(message, "__dict__")
