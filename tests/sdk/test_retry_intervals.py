"""How RetryPolicy interprets its arguments."""

from __future__ import annotations

import math

import pytest

from holdfast import RetryPolicy


@pytest.mark.parametrize(
    ("arguments", "delays"),
    [
        ({"initial_interval": 20}, [20, 40, 60]),
        ({"initial_interval": "1h"}, [3600, 3600, 3600]),
        ({"initial_interval": "1h", "max_interval": "3h"}, [3600, 7200, 10_800]),
        ({"initial_interval": "1h", "max_interval": 60.0}, [60, 60, 60]),
    ],
)
def test_only_an_explicit_max_interval_shortens_the_initial_interval(arguments, delays) -> None:
    policy = RetryPolicy(**arguments)
    assert [policy.delay_ms(failures) / 1000 for failures in (1, 2, 3)] == delays


def test_fractional_max_attempts_is_rounded_down_with_a_warning() -> None:
    with pytest.warns(UserWarning, match="max_attempts=2.5 is not a whole number; 2 is used") as caught:
        policy = RetryPolicy(max_attempts=2.5)
    assert caught[0].filename == __file__
    assert [policy.exhausted(failures, 0) for failures in (1, 2)] == [False, True]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("attempts", [3, 3.0, math.inf])
def test_integer_and_infinite_max_attempts_are_unchanged(attempts) -> None:
    assert RetryPolicy(max_attempts=attempts).max_attempts == attempts
