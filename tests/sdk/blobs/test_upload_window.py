"""The window of uploads, on a simulated link whose requests share its bandwidth."""

import pytest

from holdfast._blobs.upload_window import BYTES_MAX, FIRST_BYTES, PROBE_SECONDS, UploadWindow

MIB = 1024 * 1024
PART = 8 * MIB
TIMEOUT = 120


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def decided(slots):
    return [slot for slot in slots if not slot.undecided.locked()]


@pytest.mark.parametrize(
    ("processes", "megabits", "learning_seconds"),
    [(1, 1.7, 0), (1, 10, 0), (5, 10, 0), (20, 100, 0), (1, 1.2, 10), (8, 10, 10)],
)
@pytest.mark.parametrize("size", [3 * MIB, PART])
def test_no_request_times_out_on_a_shared_link_except_the_first_on_the_narrowest(
    processes, megabits, learning_seconds, size
):
    clock = Clock()
    windows = [UploadWindow(TIMEOUT, clock) for _ in range(processes)]
    owners = {window.request(size): window for window in windows for _ in range(20)}
    left = dict.fromkeys(owners, size)
    while sending := decided(left):
        speed = megabits * 125_000 / len(sending)
        sent = min(speed, *map(left.get, sending))
        clock.now += sent / speed
        for slot in sending:
            assert slot in owners[slot]._in_flight
            left[slot] -= sent
            if has_failed := clock.now - slot.admitted_at >= TIMEOUT:
                assert slot.admitted_at < learning_seconds
            if has_failed or not left[slot]:
                owners[slot].release(slot, has_failed=has_failed)
                del left[slot]
        for window in windows:
            window._admit()  # Waiting threads do this every second.
    assert not left


@pytest.mark.parametrize(("has_failed", "in_flight"), [(False, BYTES_MAX), (True, FIRST_BYTES)])
def test_one_fast_success_opens_the_window_fully(has_failed, in_flight):
    window = UploadWindow(TIMEOUT, clock := Clock())
    first, *others = [window.request(PART) for _ in range(40)]
    clock.now = 0.2
    window.release(first, has_failed=has_failed)
    assert decided(others) == others[: in_flight // PART]


@pytest.mark.parametrize(("seconds", "has_failed"), [(TIMEOUT, False), (60, True)])
def test_a_stall_fails_the_waiting_requests_and_later_ones_go_singly(seconds, has_failed):
    window = UploadWindow(TIMEOUT, clock := Clock())
    slots = [window.request(FIRST_BYTES) for _ in range(6)]
    others = slots[4:]
    for pair in (slots[:2], slots[2:4]):
        clock.now += PROBE_SECONDS
        window._admit()
        clock.now += seconds
        for slot in pair:
            assert not decided(others)
            window.release(slot, has_failed=has_failed)
    assert decided(others) == others
    with pytest.raises(TimeoutError):
        window.wait(others[0])
    assert len(decided([window.request(PART), window.request(PART)])) == 1


def test_a_request_that_stops_waiting_makes_room():
    window = UploadWindow(TIMEOUT)
    _, interrupted, last = map(window.request, (PART, BYTES_MAX, PART))
    assert not decided([last])
    window.release(interrupted, has_failed=True)
    assert decided([last])


def test_timeouts_with_a_delivery_between_them_are_no_stall():
    window = UploadWindow(TIMEOUT, clock := Clock())
    *slots, last = [window.request(BYTES_MAX) for _ in range(4)]
    for slot, seconds in zip(slots, (TIMEOUT, 1, TIMEOUT), strict=True):
        clock.now += seconds
        window.release(slot, has_failed=seconds == TIMEOUT)
    assert window._in_flight == {last}
