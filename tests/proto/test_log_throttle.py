from holdfast_proto.system.log_throttle import INTERVAL_MS, LogThrottle


def test_each_kind_gets_one_record_in_an_interval_and_the_next_counts_the_rest():
    throttle = LogThrottle()
    assert throttle.admit("a", 0) == ""
    assert throttle.admit("b", 1) == ""
    assert [throttle.admit("a", now_ms) for now_ms in (0, INTERVAL_MS - 1)] == [None, None]
    assert throttle.admit("a", INTERVAL_MS) == " (as did 2 more since the last such message)"
    assert throttle.admit("a", INTERVAL_MS + 1) is None
    assert throttle.admit("a", 2 * INTERVAL_MS) == " (as did 1 more since the last such message)"


def test_a_clock_that_is_set_back_does_not_silence_the_log():
    throttle = LogThrottle()
    assert throttle.admit("a", 10 * INTERVAL_MS) == ""
    assert throttle.admit("a", 0) == ""
