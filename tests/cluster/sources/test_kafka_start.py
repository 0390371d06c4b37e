"""Where a partition starts, for histories that the mock broker can't produce."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from holdfast_cluster.programs.sources.kafka.start_offset import (
    Blocked,
    Committed,
    LogIdentity,
    PartitionLog,
    choose_start,
)
from holdfast_proto import admin_pb2 as pb

IDENTITY = LogIdentity("cluster-1", "ledger", "orders", 0, "id-1")
NAME = IDENTITY.sequence("nonce")


def record(offset, written_ms=0):
    return pb.KafkaRecordDigest(offset=offset, timestamp_ms=1_000 + offset + written_ms, checksum=offset)


def log(oldest=0, end=80, rewritten_from=None, compacted=(), **identity):
    def first_record(offset):
        offset = next(each for each in range(offset, end) if each not in compacted)
        return record(offset, 9_000 if rewritten_from is not None and offset >= rewritten_from else 0)

    def was_truncated(bookmark):
        return rewritten_from is not None and rewritten_from <= bookmark.last.offset

    return PartitionLog(replace(IDENTITY, **identity), oldest, end, first_record, was_truncated)


def start(log, committed, diverged=False):
    """Return the offset and the reused name, after 50 records were read under NAME."""
    bookmark = pb.KafkaBookmark(sequence=NAME, offset=50, last=record(49), leader_epoch=0, diverged=diverged)
    found = choose_start(log, committed and Committed(*committed), bookmark, from_oldest=False)
    return "blocked" if isinstance(found, Blocked) else (found.offset, found.sequence, found.lost)


@pytest.mark.parametrize(
    ("partition", "committed", "expected"),
    [
        pytest.param(log(), (50, NAME), (50, NAME, 0), id="an ordinary restart"),
        pytest.param(log(), (40, NAME), (40, NAME, 0), id="the last commit failed"),
        pytest.param(
            log(compacted=[49]),
            (40, NAME),
            (40, NAME, 0),
            id="the last commit failed and the last record was compacted",
        ),
        pytest.param(log(oldest=60), (40, NAME), (60, NAME, 10), id="the last commit failed and retention passed it"),
        pytest.param(log(), (10, ""), (10, "", 0), id="an operator reset the offset"),
        pytest.param(log(), None, (50, NAME, 0), id="the offset expired"),
        pytest.param(log(topic_id=""), None, (50, NAME, 0), id="it expired on a broker without topic ids"),
        pytest.param(log(oldest=60), None, (60, NAME, 10), id="it expired and retention passed it"),
        pytest.param(log(topic_id="id-2"), (50, NAME), (0, "", 0), id="the offset survived a re-creation"),
        pytest.param(log(group="copy"), (50, NAME), (50, "", 0), id="the offset was copied to another group"),
        pytest.param(log(topic="a.orders"), (20, NAME), (20, "", 0), id="the topic was mirrored in its cluster"),
        pytest.param(log(cluster_id="2"), None, (50, "", 0), id="a replica with the same offsets"),
        pytest.param(log(cluster_id="2", rewritten_from=0), None, (0, "", 0), id="a new Kafka with new records"),
        pytest.param(log(cluster_id="2", end=10), (50, NAME), "blocked", id="the offset was not translated"),
        pytest.param(log(end=30), (20, NAME), (20, "", 0), id="Kafka was restored from a backup"),
        pytest.param(
            log(rewritten_from=20), (20, NAME), (20, "", 0), id="Kafka was restored and has grown past the old end"
        ),
        pytest.param(log(end=45), (50, NAME), "blocked", id="an unclean election truncated the log"),
        pytest.param(log(rewritten_from=45), (50, NAME), "blocked", id="it was truncated and has grown again"),
        pytest.param(log(rewritten_from=45), None, "blocked", id="it has grown again and the offset expired"),
        pytest.param(log(rewritten_from=45, compacted=[49]), (50, NAME), "blocked", id="it has grown again with a gap"),
        pytest.param(log(rewritten_from=50), (50, NAME), (50, NAME, 0), id="only unread records were truncated"),
        pytest.param(log(cluster_id="2", rewritten_from=0), (60, NAME), (60, "", 0), id="a mirror with higher offsets"),
    ],
)
def test_the_start_offset_follows_from_the_evidence(partition, committed, expected):
    assert start(partition, committed) == expected


def test_a_diverged_partition_stays_blocked_until_its_offset_is_set():
    regrown = log(rewritten_from=45)
    assert start(regrown, (50, NAME), diverged=True) == "blocked"
    assert start(regrown, (45, ""), diverged=True) == (45, "", 0)
    assert start(log(), (50, NAME), diverged=True) == (50, NAME, 0)  # the broker's error was transient
    assert start(log(oldest=60), (50, NAME), diverged=True) == (60, NAME, 10)


def test_a_digest_has_only_the_fields_that_the_previous_release_compares():
    """After a rollback, an unknown field would make every log look replaced, and its records would be repeated."""
    assert [field.name for field in pb.KafkaRecordDigest.DESCRIPTOR.fields] == ["offset", "timestamp_ms", "checksum"]


@pytest.mark.parametrize(("read", "is_blocked"), [(50, True), (0, False)])
def test_earliest_does_not_repeat_what_was_copied_to_another_kafka(read, is_blocked):
    bookmark = pb.KafkaBookmark(sequence=NAME, offset=read, last=record(read - 1) if read else None)
    found = choose_start(log(cluster_id="2", end=10), None, bookmark, from_oldest=True)
    assert isinstance(found, Blocked) is is_blocked
