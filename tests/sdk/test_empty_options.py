"""An option that is empty or zero does not silently switch its feature off."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from holdfast import Context, DefinitionError, Limit, Service


async def tick(ctx: Context) -> None:
    pass


@pytest.mark.parametrize("options", [{"expires": 0}, {"expires": "0s"}, {"limit": " "}])
def test_a_zero_expiry_or_a_blank_name_is_refused(options):
    with pytest.raises(DefinitionError, match=next(iter(options))):
        Service("clock").handler(**options)(tick)


@pytest.mark.parametrize("name", ["limit", "rate"])
def test_an_empty_limit_or_rate_is_accepted_with_a_warning(name):
    with pytest.warns(UserWarning, match=f"sets no {name}"):
        Service("clock").handler(**{name: ""})(tick)


def test_the_name_of_a_limit_is_trimmed():
    assert Limit(5, " bank ").name == "bank"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"time_zone": ""}, "time_zone is empty"),
        ({"missed_age": 0}, "above zero"),
        ({"end": datetime.fromtimestamp(0, UTC)}, "never due"),
    ],
)
def test_empty_or_zero_schedule_bounds_are_refused(options, message):
    service = Service("clock")
    with pytest.raises(DefinitionError, match=message):
        service.schedule(service.handler(tick), "0 7 * * *", **options)
