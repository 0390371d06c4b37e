"""The delays and the attempt limit of the retry policy."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.catalog.catalog import Settings
from holdfast_partition_processor.invoker.attempt.attempt_failure import JITTER, decide
from holdfast_partition_processor.model.command import GiveUp, Pause, Retry

SETTINGS = Settings(
    retry_initial_interval_ms=500, retry_max_interval_ms=60_000, retry_factor=2.0, retry_max_attempts=70
)


def delay_ms(failed_before: int, jitter: float = 0.0, settings: Settings = SETTINGS, asked: int | None = None) -> int:
    decided = decide(settings, failed_before, 1_000_000, jitter, asked)
    assert isinstance(decided, Retry)
    return decided.at_ms - 1_000_000


def test_the_delay_doubles_up_to_the_maximum() -> None:
    assert [delay_ms(n) for n in range(9)] == [500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000]


def test_jitter_only_lengthens_the_delay() -> None:
    assert delay_ms(0, 0.5) == 500 + int(500 * JITTER * 0.5)
    assert 500 <= delay_ms(0, 0.999) < 500 * (1 + JITTER)


def test_attempts_that_failed_together_are_spread_far_apart() -> None:
    """One of them may have crashed the process of all, and would do so again."""
    first, last = (decide(SETTINGS, 2, 0, jitter, together=True) for jitter in (0.0, 0.999))
    assert isinstance(first, Retry)
    assert isinstance(last, Retry)
    assert first.at_ms == 2_000
    assert last.at_ms > 9_900
    assert decide(SETTINGS, 0, 0, 0.999, together=True) == decide(SETTINGS, 0, 0, 0.999), "one failure is a restart"


def test_a_delay_that_overflows_a_float_is_the_maximum() -> None:
    settings = Settings(retry_factor=1_000.0, retry_max_attempts=10**9, retry_max_interval_ms=60_000)
    assert delay_ms(10**6, settings=settings) == 60_000


@pytest.mark.parametrize(("on_max", "expected"), [("pause", Pause()), ("kill", GiveUp())])
def test_the_policy_ends_with_the_last_attempt(on_max: str, expected: Pause | GiveUp) -> None:
    settings = Settings(retry_max_attempts=3, retry_on_max_attempts=on_max)
    assert isinstance(decide(settings, 1, 0, 0.0), Retry)  # the second of three has failed
    assert decide(settings, 2, 0, 0.0) == expected
    assert decide(settings, 2, 0, 0.0, asked_delay_ms=5) == expected


def test_unreached_attempts_lengthen_the_delay_but_use_up_no_attempts() -> None:
    settings = Settings(retry_max_attempts=3, retry_on_max_attempts="kill")
    assert decide(settings, 9, 0, 0.0, free_before=9, limited=False) == Retry(60_000)
    assert isinstance(decide(settings, 10, 0, 0.0, free_before=9), Retry)  # the second of three
    assert decide(settings, 11, 0, 0.0, free_before=9) == GiveUp()


def test_a_requested_delay_is_used_without_jitter() -> None:
    assert delay_ms(5, 0.9, asked=0) == 0
    assert delay_ms(0, 0.9, asked=123_456) == 123_456
    assert delay_ms(0, asked=2**63) == 365 * 86_400_000
