"""A keyword with the name of an option never becomes an argument silently, and released forms keep their meaning."""

from functools import partial, wraps

import pytest

from holdfast import Context, Limit, RetryPolicy, TerminalError, saga
from holdfast._handler.steps.model import options
from holdfast.testing import Engine
from tests.sdk.testing.recordings import app
from tests.sdk.testing.steps.test_step_identity import run_across

calls = []


@pytest.fixture(autouse=True)
def _fresh():
    calls.clear()
    options._warn_of_keyword.cache_clear()


def wire(account, **fields) -> None:
    """Lose the bank's first response."""
    calls.append(fields)
    if len(calls) == 1:
        raise ConnectionResetError


def record(**fields) -> None:
    calls.append(fields)


def declares(*, name="", timeout=0, at_most_once=False) -> None:
    calls.append((name, timeout, at_most_once))


@wraps(wire)
def decorated(*args, **kwargs):
    return wire(*args, **kwargs)


class Bank:
    def __call__(self, *args, **kwargs) -> None:
        wire(*args, **kwargs)


async def run(code):
    async with Engine([app(code)]) as engine:
        return await engine.call_by_name("app", "code")


def undone(ctx, steps, *args, **kwargs):
    steps.undo(*args, **kwargs)
    raise TerminalError("rejected")


PATHS = {
    "run": lambda ctx, steps, *args, **kwargs: ctx.run(*args, **kwargs),
    "step": lambda ctx, steps, *args, **kwargs: ctx.step(name="pay")(*args, **kwargs),
    "commit": lambda ctx, steps, *args, **kwargs: steps.commit(*args, **kwargs),
    "undo": undone,
}


def through(path, /, *args, **kwargs):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            await PATHS[path](ctx, steps, *args, **kwargs)

    return code


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("option", [{"at_most_once": True}, {"retry": RetryPolicy(max_attempts=1)}])
async def test_an_option_is_applied_although_the_function_takes_any_keyword(path, option, caplog):
    with pytest.raises(TerminalError):
        await run(through(path, wire, "ada", memo="rent", **option))
    assert calls == [{"memo": "rent"}]
    assert "is used as an option" in caplog.text


@pytest.mark.parametrize("action", [(partial(wire, "ada"),), (decorated, "ada"), (Bank(), "ada")])
async def test_wrappers_do_not_swallow_an_option_in_a_def_handler(action):
    def code(ctx: Context) -> None:
        with saga(ctx) as steps:
            steps.commit(*action, at_most_once=True, limit=Limit(1), raises=KeyError, heartbeat_timeout=60).result()

    with pytest.raises(TerminalError):
        await run(code)
    assert calls == [{}]


@pytest.mark.parametrize("keyword", ["name", "timeout", "type", "limit", "retry", "weight"])
async def test_an_everyday_keyword_stays_an_argument_with_a_warning(keyword, caplog):
    await run(through("commit", record, **{keyword: 5}))
    assert calls == [{keyword: 5}]
    [warning] = [each for each in caplog.messages if f"{keyword}= could be" in each]
    assert "is used as an argument" in warning


async def test_an_undo_warns_before_its_saga_fails(caplog):
    async def code(ctx: Context) -> None:
        async with saga(ctx) as steps:
            steps.undo(record, timeout=5)

    await run(code)
    assert "timeout= could be" in caplog.text


async def test_a_declared_parameter_gets_its_argument(caplog):
    await run(through("run", declares, name="Ada", timeout=5))
    assert "could be" not in caplog.text
    await run(through("commit", declares, at_most_once=True))
    assert calls == [("Ada", 5, False), ("", 0, True)]
    assert "at_most_once= could be" in caplog.text


async def test_the_forms_that_keep_them_apart_get_no_warning(caplog):
    async def code(ctx: Context) -> None:
        await ctx.step(timeout=60)(record, timeout=5, name="Ada")
        await ctx.run(partial(record, at_most_once=True))
        async with saga(ctx) as steps:
            await steps.commit(lambda: record(timeout=6), timeout=60, at_most_once=True)

    await run(code)
    assert calls == [{"timeout": 5, "name": "Ada"}, {"at_most_once": True}, {"timeout": 6}]
    assert "could be" not in caplog.text


async def test_a_step_that_was_recorded_with_the_option_as_an_argument_replays():
    def paying(start):
        async def code(ctx: Context) -> str:
            async with saga(ctx) as steps:
                await start(steps, str(ctx.uuid()))
            await ctx.sleep(60)
            return "paid"

        return code

    before = paying(lambda steps, reference: steps.commit(partial(record, reference=reference, at_most_once=True)))
    after = paying(lambda steps, reference: steps.commit(record, reference=reference, at_most_once=True))
    assert await run_across(before, after) == "paid"
    assert len(calls) == 1
