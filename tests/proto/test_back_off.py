"""The series of pauses that every retry loop uses."""

from holdfast_proto.system.back_off import BackOff


def pauses(back_off: BackOff, count: int) -> list[float]:
    return [back_off.next_pause() for _ in range(count)]


def test_pauses_double_up_to_the_maximum_and_stay_there():
    back_off = BackOff(1, 5)
    assert pauses(back_off, 4) == [1, 2, 4, 5]
    assert set(pauses(back_off, 2_000)) == {5}
    assert pauses(BackOff(3, 2), 2) == [2, 2]


def test_jitter_changes_only_its_own_pause():
    back_off = BackOff(1, 5)
    assert [back_off.next_pause(jitter=0.5), back_off.next_pause()] == [0.5, 2]


def test_a_reset_starts_over_with_the_immediate_retry():
    back_off = BackOff(1, 5, immediate_first=True)
    assert (pauses(back_off, 3), back_off.pauses) == ([0, 1, 2], 3)
    back_off.reset()
    assert (pauses(back_off, 2), back_off.pauses) == ([0, 1], 2)
