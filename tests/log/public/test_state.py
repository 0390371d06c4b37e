"""Every replica reaches the same state, whether it reads the log from the first entry or from a trim point."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from holdfast_log.public.entry_format import ProducerAppend, RecordsHeader, Trim, encode_records
from holdfast_log.public.recent import RecentEntries, StoredRecords
from holdfast_log.public.state import STRIDE_BYTES, STRIDE_ENTRIES, LogState, OffsetTable


def records(first_offset: int, count: int, *appends: ProducerAppend) -> RecordsHeader:
    return RecordsHeader(first_offset, count, appends, 0)


def play(state: LogState, history: list[tuple[int, RecordsHeader | Trim]]) -> int:
    """Apply ``history``, and return the index up to which the log may be trimmed."""
    cut = 0
    for index, entry in history:
        if isinstance(entry, Trim):
            cut = state.apply_trim(index, entry)
        else:
            state.apply_records(index, entry, 100_000)
    return cut


def history_of(seed: int) -> list[tuple[int, RecordsHeader | Trim]]:
    """Return random entries as a leader would write them. Gaps in the indexes stand for other kinds of entries."""
    source, leader, index = random.Random(seed), LogState(whole=True), 0
    made: list[tuple[int, RecordsHeader | Trim]] = []
    for _ in range(40):
        index += source.randrange(1, 3)
        entry: RecordsHeader | Trim
        if source.random() < 0.2 and leader.next_offset:
            before = source.randint(leader.first_offset, leader.next_offset)
            entry = Trim(before, leader.next_offset, leader.producers.encode())
        else:
            name, count = b"%d" % source.randrange(3), source.randrange(1, 5)
            known = leader.producers.get(name)
            append = ProducerAppend(name, 0, count, known.next_sequence if known else 0)
            entry = records(leader.next_offset, count, append)
        made.append((index, entry))
        play(leader, [(index, entry)])
    return made


@given(st.integers(0, 1_000))
def test_a_trimmed_log_yields_the_same_state_as_the_whole_log(seed: int) -> None:
    history = history_of(seed)
    whole = LogState(whole=True)
    cut = play(whole, history)
    rest = LogState(whole=cut == 0)
    play(rest, [(index, entry) for index, entry in history if index > cut])
    assert (rest.first_offset, rest.next_offset) == (whole.first_offset, whole.next_offset)
    assert rest.producers.encode() == whole.producers.encode()


def test_seek_after_a_complete_trim_finds_an_untrimmed_entry() -> None:
    """Otherwise a reader would request a trimmed entry forever."""
    state = LogState(whole=True)
    state.apply_records(2, records(0, 10), 10)
    cut = state.apply_trim(3, Trim(10, 10, state.producers.encode()))
    state.apply_records(4, records(10, 1), 10)
    place = state.offsets.seek(10)
    assert place is not None
    assert place > cut


@given(st.integers(0, 1_000))
def test_trimming_retains_all_records_from_the_trim_point_and_the_trim_entry(seed: int) -> None:
    history = history_of(seed)
    state = LogState(whole=True)
    for index, entry in history:
        cut = play(state, [(index, entry)])
        assert cut < index
        if cut:
            kept = [e for i, e in history if cut < i <= index and isinstance(e, RecordsHeader)]
            assert not kept or kept[0].first_offset <= state.first_offset
            assert kept or state.first_offset == state.next_offset


def test_a_trim_before_the_first_offset_changes_nothing() -> None:
    state = LogState(whole=True)
    state.apply_records(2, records(0, 10), 10)
    state.apply_trim(3, Trim(5, 10, b""))
    state.apply_trim(4, Trim(2, 10, b""))
    assert state.first_offset == 5


@given(st.lists(st.integers(1, STRIDE_BYTES), min_size=1, max_size=400))
def test_seek_starts_at_most_one_stride_before_the_offset(sizes: list[int]) -> None:
    table = OffsetTable()
    for number, size in enumerate(sizes):
        table.note(number + 1, number * 2, size)
    for number in range(0, len(sizes), 7):
        index = table.seek(number * 2 + 1)
        assert index is not None
        assert index <= number + 1
        assert number + 1 - index <= STRIDE_ENTRIES
        assert sum(sizes[index : number + 1]) <= 2 * STRIDE_BYTES


def test_the_table_of_a_long_log_stays_small() -> None:
    table = OffsetTable()
    for number in range(64_000):
        table.note(number, number, 200)
    assert len(table) <= 1_000


def test_recent_entries_are_bounded_and_without_gaps() -> None:
    recent = RecentEntries(bytes_max=1_000)
    for number in range(5_000):
        payload, header = encode_records(number, [], [b"x" * 100])
        recent.add(StoredRecords(number + 1, header, payload))
    held = [offset for offset in range(5_000) if recent.find(offset) is not None]
    assert held == list(range(held[0], 5_000))
    assert 1 <= len(held) <= 10
    found = recent.find(4_999)
    assert found is not None
    assert found.header.first_offset == 4_999
    assert recent.find(5_000) is None
