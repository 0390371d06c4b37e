"""The recipe sends the reminder that was not deleted, and only that one."""

import pytest

from examples.recipes.cancel_on_event import created, deleted, reminders
from holdfast.testing import Engine


async def test_a_deleted_reminder_is_not_sent(capsys: pytest.CaptureFixture[str]) -> None:
    async with Engine([reminders]) as engine:
        for name in ("tea", "milk"):
            await engine.publish(created[name], name)
        await engine.advance("23h")
        await engine.publish(deleted["tea"])
        await engine.advance("2h")
    assert capsys.readouterr().out == "remember milk\n"
