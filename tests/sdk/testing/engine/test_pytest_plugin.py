"""The ``holdfast_engine`` fixture."""

from __future__ import annotations

import pytest

from holdfast.testing import Engine
from holdfast.testing.pytest_plugin import EngineFactory, holdfast_engine
from tests.sdk.testing import app

pytest_plugins = ["pytester"]
pytestmark = [
    pytest.mark.filterwarnings("ignore::holdfast.ReplayWarning"),  # one of the app's handlers is meant to be wrong
    pytest.mark.filterwarnings("ignore::pytest.PytestDeprecationWarning"),
]

__all__ = ["holdfast_engine"]  # a fixture is found by its name in the module


async def test_fixture_creates_independent_engines_with_options(holdfast_engine: EngineFactory) -> None:
    first, second = holdfast_engine(app.SERVICES), holdfast_engine(app.SERVICES, replay="never")
    assert await first.call(app.add["k"], 1) == 1
    assert await second.call(app.add["k"], 5) == 5


async def test_an_unknown_option_is_refused_by_name(holdfast_engine: EngineFactory) -> None:
    for create in (Engine, holdfast_engine):
        for name in ("crash_rates", "timeuot", "codecs", "namespace"):
            with pytest.raises(TypeError, match=f"no option '{name}'"):
                create(app.SERVICES, replay="never", **{name: None})


def test_engines_end_with_their_test(pytester: pytest.Pytester) -> None:
    pytester.makeini("[pytest]\nasyncio_default_fixture_loop_scope = function")
    pytester.makeconftest('pytest_plugins = ["holdfast.testing.pytest_plugin"]')
    pytester.makepyfile(
        """
        import pytest
        from holdfast import Context, Service

        greeter = Service("greeter")
        made = []

        @greeter.handler
        async def greet(ctx: Context, name: str) -> str:
            return f"Hello {name}"

        @pytest.mark.asyncio
        async def test_first(holdfast_engine):
            made.append(holdfast_engine([greeter]))
            assert await made[0].call(greet, "Ada") == "Hello Ada"

        @pytest.mark.asyncio
        async def test_second():
            with pytest.raises(RuntimeError, match="closed"):
                await made[0].call(greet, "Ada")
        """
    )
    pytester.runpytest_inprocess("-p", "no:cacheprovider").assert_outcomes(passed=2)
