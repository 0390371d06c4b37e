"""The judgement of whether a restore is complete, for each way in which the restore of a group can end."""

from functools import partial

import pytest

from holdfast_cluster.core.backup.archive import Manifest, SnapshotId
from holdfast_cluster.core.backup.completeness import HELD_BACK_MS_MAX, GroupEnd, judge, latest_restorable_ms
from holdfast_cluster.core.backup.record import Chain, Record, RecordedGroup

CHAIN = Chain(SnapshotId(0, 0, ""), first=1, last=10, chunks=1)
RECORD = Record(5_000, 1, {number: RecordedGroup(10, CHAIN) for number in (0, 1)}, Manifest("shop", 2))
IDLE = {"index": 10, "time_ms": 1_000}
SHORT = {"index": 7, "time_ms": 2_000}
WAITING = {"waits_for": 1, "next_ms": 2_100, "archived_index": 20, "archived_ms": 6_000}
HELD_BACK = WAITING | {"archived_ms": 2_101 + HELD_BACK_MS_MAX}


def judged(first, second, *, record=RECORD, until_ms=None, predates_records=False):
    ends = {number: GroupEnd(number, **end) for number, end in enumerate((first, second))}
    reached_ms, missing = judge(ends, record, until_ms, predates_records=predates_records)
    return reached_ms, " ".join(missing)


@pytest.mark.parametrize(("until_ms", "reached_ms"), [(None, 5_000), (3_000, 3_000), (5_000, 5_000)])
def test_idle_groups_are_complete_up_to_the_record(until_ms, reached_ms):
    assert judged(IDLE, IDLE, until_ms=until_ms) == (reached_ms, "")


def test_a_time_after_the_record_needs_a_later_entry_in_every_group():
    busy = {"index": 12, "time_ms": 6_000, "passed_until": True}
    assert judged(busy, busy, until_ms=6_500) == (6_500, "")
    reached_ms, missing = judged(busy, IDLE, until_ms=6_500)
    assert (reached_ms, "1.500 s" in missing) == (5_000, True)


@pytest.mark.parametrize("until_ms", [None, 3_000])
@pytest.mark.parametrize("end", [SHORT, SHORT | WAITING], ids=["ended", "waiting"])
def test_a_group_that_stops_before_the_record_is_incomplete(end, until_ms):
    reached_ms, missing = judged(end, IDLE, until_ms=until_ms)
    assert (reached_ms, "entries 8 to" in missing) == (2_000, True)


def test_the_recorded_index_counts_even_if_the_groups_clock_is_ahead():
    assert "entries 8 to 10" in judged({"index": 7, "time_ms": 9_000}, IDLE)[1]


def test_a_group_may_wait_for_an_entry_after_the_requested_time():
    assert judged(SHORT | WAITING, SHORT | {"passed_until": True}, until_ms=3_000) == (3_000, "")


def test_entries_after_the_record_may_wait_for_ones_that_were_never_uploaded_but_not_for_long():
    assert judged(IDLE | WAITING, IDLE) == (5_000, "")
    assert "entries 11 to 20" in judged(IDLE | HELD_BACK, IDLE)[1]
    assert "entries 11 to 20" in judged(IDLE | HELD_BACK, IDLE, record=None, predates_records=True)[1]


@pytest.mark.parametrize("until_ms", [None, 3_000])
def test_a_cycle_is_incomplete_without_any_record(until_ms):
    blocked = SHORT | WAITING | {"is_blocked": True}
    ends = blocked, blocked | {"waits_for": 0}
    reached_ms, missing = judged(*ends, record=None, until_ms=until_ms, predates_records=True)
    assert (reached_ms, "waits too" in missing) == (2_000, True)


def test_a_bad_object_after_the_record_affects_only_later_times():
    damaged = IDLE | {"problem": "a chunk is damaged"}
    assert judged(damaged, IDLE) == (5_000, "a chunk is damaged")
    assert judged(damaged, IDLE, until_ms=5_000) == (5_000, "")
    assert judged(damaged | {"time_ms": -1}, IDLE, until_ms=5_000)[0] == -1


def test_only_an_archive_that_predates_records_may_lack_one():
    assert "no record" in judged(IDLE, SHORT, record=None)[1]
    assert judged(IDLE, SHORT, record=None, predates_records=True) == (2_000, "")
    assert judged(IDLE, SHORT, record=None, predates_records=True, until_ms=2_000) == (2_000, "")
    assert "0.001 s" in judged(IDLE, SHORT, record=None, predates_records=True, until_ms=2_001)[1]


def test_without_a_record_an_idle_group_is_trusted_only_in_an_archive_that_predates_records():
    busy = {"index": 12, "time_ms": 6_000, "passed_until": True}
    assert judged(busy, IDLE, record=None, until_ms=6_500, predates_records=True) == (6_500, "")
    reached_ms, missing = judged(busy, IDLE, record=None, until_ms=6_500)
    assert (reached_ms, "5.500 s before the requested time" in missing) == (1_000, True)


def test_a_group_that_reaches_no_time_at_all_is_not_complete_up_to_the_requested_one():
    assert "no record" in judged({"index": 0, "time_ms": 0}, IDLE, record=None, until_ms=500)[1]


def test_a_log_that_is_newer_than_the_record_lacks_nothing_of_it():
    earlier = Record(5_000, 1, {0: RecordedGroup(10, CHAIN)}, RECORD.manifest)
    assert judged(IDLE, {"index": 0, "time_ms": 0}, record=earlier) == (5_000, "")


def test_a_group_may_wait_for_one_that_ends_after_the_requested_time():
    assert judged(SHORT | WAITING, IDLE | {"time_ms": 3_000}, until_ms=3_000) == (3_000, "")


def test_a_bad_object_is_named_before_the_groups_that_wait_for_it():
    _, missing = judged(SHORT | WAITING, SHORT | {"problem": "a chunk is damaged"})
    assert missing.startswith("a chunk is damaged")
    assert "waits for partition 1" in missing


@pytest.mark.parametrize(
    ("after", "latest_ms"),
    [({}, 5_500), ({"passed_until": True}, 6_000), ({"waits_for": 1}, 6_000)],
    ids=["idle", "passed", "waiting"],
)
def test_a_later_snapshot_proves_nothing_for_an_earlier_time_unless_an_entry_follows_it(after, latest_ms):
    ends = {0: GroupEnd(0, 11, 7_000, entry_ms=5_500, **after), 1: GroupEnd(1, 11, 6_000, 6_000, problem="a gap")}
    assert latest_restorable_ms(ends, partial(judge, record=RECORD, until_ms=None, predates_records=False)) == latest_ms
