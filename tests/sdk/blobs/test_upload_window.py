"""The window of uploads, on a simulated link whose requests share its bandwidth."""

import pytest

from holdfast._blobs.upload_window import BYTES_MAX, FIRST_BYTES, UploadWindow

MIB = 1024 * 1024
PART = 8 * MIB
TIMEOUT = 120


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def decided(slots):
    return [slot for slot in slots if not slot.undecided.locked()]


@pytest.mark.parametrize(("processes", "megabits"), [(1, 1.2), (1, 10), (8, 10), (20, 100)])
@pytest.mark.parametrize("size", [3 * MIB, PART])
def test_no_request_times_out_on_a_shared_link(processes, megabits, size):
    clock = Clock()
    windows = [UploadWindow(TIMEOUT, clock) for _ in range(processes)]
    owners = {window.request(size): window for window in windows for _ in range(40)}
    left = dict.fromkeys(owners, size)
    while sending := decided(left):
        sent = min(map(left.get, sending))
        clock.now += sent * len(sending) / (megabits * 125_000)
        for slot in sending:
            left[slot] -= sent
            if not left[slot]:
                assert clock.now - slot.admitted_at < TIMEOUT
                owners[slot].release(slot, has_failed=False)
                del left[slot]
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
    first, *others = [window.request(FIRST_BYTES) for _ in range(4)]
    clock.now = seconds
    window.release(first, has_failed=has_failed)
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
