"""Fail the build if the new code can't continue real invocations. The test needs no cluster, and runs no step."""

from examples.recipes.deadline import delivery
from holdfast.replaying import check_journals


def test_the_code_fits_the_recorded_orders() -> None:
    # Save them with `holdfast invocations export tests/journals --service delivery --limit 50`.
    check_journals([delivery], "tests/journals")
