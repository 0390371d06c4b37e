"""What another library reads back equal from its own JSON passes through each place that stores a value."""

import random

import pytest

from tests.durations import short_and_long
from tests.sdk.values.library_models import LIBRARIES, draw_model, models_of
from tests.sdk.values.places import PLACES, arrivals


@pytest.mark.slow
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("library", LIBRARIES)
@short_and_long("count", 12, 150)
@pytest.mark.sampled(3)
async def test_the_public_models_of_a_library_arrive_equal(library, count, seed):
    draw, models = random.Random(seed), models_of(library)
    chosen = draw.sample(models, min(count, len(models)))
    values = [(kind, value) for kind in chosen if (value := draw_model(draw, kind)) is not None]
    assert len(values) > len(chosen) / 2, "too few models have a generated value"
    failures = []
    for kind, value in values:
        declared, sent = draw.choice([(kind, value), (kind | None, value), (list[kind], [value])])
        try:
            seen = await arrivals(declared, sent)
        except Exception as error:  # noqa: BLE001  All failures are reported together.
            failures.append(f"{declared}: {error!r} for {value!r}")
            continue
        assert len(seen) == PLACES
        if changed := {place: each for place, each in seen.items() if each != sent}:
            failures.append(f"{declared}: changed in {list(changed)} from {sent!r} to {changed.popitem()[1]!r}")
    assert not failures, "\n".join(failures)


@pytest.mark.slow
async def test_a_history_arrives_whose_reader_fills_a_field_that_is_not_compared():
    from pydantic_ai.messages import ImageUrl, ModelMessage, ModelRequest, UserPromptPart

    history = [ModelRequest([UserPromptPart(["What is this?", ImageUrl("https://example.com/cat.png")])])]
    assert list((await arrivals(list[ModelMessage], history)).values()) == [history] * PLACES
