"""The recipe for an update applies a valid language, and neither an unknown nor a late one."""

import pytest

from examples.recipes.update_with_validator import greet, greeting, set_language
from holdfast import TerminalError
from holdfast.testing import Engine


@pytest.mark.parametrize("crash_rate", [0.0, 1.0])
async def test_only_a_valid_update_changes_the_greeting(crash_rate: float) -> None:
    async with Engine([greeting], crash_rate=crash_rate) as engine:
        started = await engine.send(greet["ada"])
        assert await engine.call(set_language["ada"], "fr") == "en"
        with pytest.raises(TerminalError, match="xx is not supported"):
            await engine.call(set_language["ada"], "xx")

        await engine.advance("1h")
        assert await started.result() == "Bonjour"
        with pytest.raises(TerminalError, match="has ended"):
            await engine.call(set_language["ada"], "en")
