"""A keyword that could be an option or a task's argument pauses the sender."""

from holdfast import Context, Service
from tests.sdk.testing.mistakes.rig import act, begin_under_earlier_rules, effects, finishes, stops

jobs = Service("jobs")


@jobs.task
def fetch(url: str, **options: dict[str, str]) -> None:
    act(options)


async def ambiguous(ctx: Context) -> None:
    ctx.send(fetch, "a", headers={"accept": "csv"})


async def test_the_corrected_send_passes_the_keyword_on():
    async def fixed(ctx: Context) -> None:
        ctx.options().send(fetch, "a", headers={"accept": "csv"})

    assert await stops(ambiguous, "headers= could be an option or an argument", jobs, fixed=fixed) == []
    assert effects == [{"headers": {"accept": "csv"}}]


async def test_other_keywords_reach_the_task():
    async def code(ctx: Context) -> None:
        await ctx.call(fetch, "a", cookies={})

    await finishes(code, jobs)
    assert effects == [{"cookies": {}}]


async def test_earlier_rules_take_it_as_an_option(monkeypatch):
    begin_under_earlier_rules(monkeypatch)
    await finishes(ambiguous, jobs)
