"""The recipe congratulates the user who has posted, and reminds only the other one."""

from examples.recipes.wait_for_event import onboarding, posted, signed_up
from holdfast.testing import Engine


async def test_only_the_user_without_a_post_is_reminded() -> None:
    async with Engine([onboarding]) as engine:
        ada, bob = [await engine.publish(signed_up[user], user) for user in ("ada", "bob")]
        await engine.advance("2d")
        assert (await engine.publish(posted["ada"], "Notes")).waiters == 1
        assert await engine.attach(ada.handlers["onboarding/follow_up"]) == "congratulations on Notes"
        assert await engine.attach(bob.handlers["onboarding/follow_up"]) == "need help with your first post?"
