"""Duplicate requests are recognised, and the deduplication state is bounded and deterministic."""

from __future__ import annotations

import random

import pytest

from holdfast_log.public import producers as producers_module
from holdfast_log.public.errors import SequenceGap, UnknownProducer
from holdfast_log.public.producers import RANGES_MAX, Appended, Producers
from holdfast_log.public.proposals import Admission


def test_offsets_are_remembered_across_entries() -> None:
    known = Producers()
    known.record_append(b"p", 0, 3, 100)
    known.record_append(b"p", 3, 2, 103)  # contiguous with the previous append
    known.record_append(b"p", 5, 4, 200)  # other producers appended in between
    producer = known.get(b"p")
    assert producer is not None
    assert producer.next_sequence == 9
    assert producer.find(1, 6) == [Appended(1, 4, 101), Appended(5, 2, 200)]


def test_old_offsets_are_forgotten_but_their_sequences_remain_duplicates() -> None:
    known = Producers()
    for number in range(RANGES_MAX + 2):
        known.record_append(b"p", number, 1, number * 10)
    producer = known.get(b"p")
    assert producer is not None
    assert producer.find(0, 4) == [Appended(0, 2, None), Appended(2, 1, 20), Appended(3, 1, 30)]
    assert producer.find(0, 1) == [Appended(0, 1, None)]


def test_a_range_is_split_before_its_count_overflows() -> None:
    known = Producers()
    billions = 2**32 - 10
    known.record_append(b"p", 0, billions, 0)
    known.record_append(b"p", billions, 20, billions)
    producer = Producers.decode(known.encode()).get(b"p")
    assert producer is not None
    assert producer.next_sequence == billions + 20
    assert producer.find(billions - 1, 3) == [Appended(billions - 1, 1, billions - 1), Appended(billions, 2, billions)]


def test_the_latest_ranges_max_requests_keep_their_offsets() -> None:
    known = Producers()
    for number in range(100):
        known.record_append(b"p", number * 3, 3, number * 50)
    producer = known.get(b"p")
    assert producer is not None
    first = (100 - RANGES_MAX) * 3
    assert all(found.first_offset is not None for found in producer.find(first, RANGES_MAX * 3))


def test_the_least_recently_appending_producer_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producers_module, "PRODUCERS_MAX", 2)
    known = Producers()
    known.record_append(b"a", 0, 1, 0)
    known.record_append(b"b", 0, 1, 1)
    known.record_append(b"a", 1, 1, 2)
    known.record_append(b"c", 0, 1, 3)
    assert known.get(b"b") is None
    assert known.get(b"a") is not None
    assert len(known) == 2


def test_decoded_producers_evolve_like_the_original(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producers_module, "PRODUCERS_MAX", 5)
    source = random.Random(1)
    original, offset = Producers(), 0
    copied: Producers | None = None
    sequences: dict[bytes, int] = {}
    for step in range(300):
        name, count = b"%d" % source.randrange(9), source.randrange(1, 4)
        for producers in (original, copied):
            if producers is not None:
                producers.record_append(name, sequences.get(name, 0), count, offset)
        sequences[name] = sequences.get(name, 0) + count
        offset += count + source.randrange(2)
        if step == 100:
            copied = Producers.decode(original.encode())
    assert copied is not None
    assert copied.encode() == original.encode()


class TestAdmission:
    def test_a_producer_starts_at_zero_and_continues_without_gaps(self) -> None:
        admission = Admission(Producers())
        with pytest.raises(UnknownProducer):
            admission.admit(b"p", 4, 1)
        assert admission.admit(b"p", 0, 2) == 0
        assert admission.admit(b"p", 2, 1) == 0
        with pytest.raises(SequenceGap) as refused:
            admission.admit(b"p", 5, 1)
        assert refused.value.expected == 3

    def test_pending_and_committed_records_are_duplicates(self) -> None:
        committed = Producers()
        committed.record_append(b"p", 0, 5, 0)
        admission = Admission(committed)
        assert admission.admit(b"p", 3, 2) == 2, "committed"
        assert admission.admit(b"p", 3, 4) == 2, "two of them are new"
        assert admission.admit(b"p", 5, 2) == 2, "pending"
        committed.record_append(b"p", 5, 2, 5)
        admission.committed(b"p")
        assert admission.next_sequence(b"p") == 7

    def test_a_refused_request_changes_nothing(self) -> None:
        admission = Admission(Producers())
        with pytest.raises(UnknownProducer):
            admission.admit(b"p", 1, 1)
        assert admission.next_sequence(b"p") is None

    def test_an_append_that_was_not_proposed_can_be_retried(self) -> None:
        committed = Producers()
        admission = Admission(committed)
        admission.admit(b"p", 0, 3)
        admission.set_pending([])
        assert admission.admit(b"p", 0, 3) == 0
