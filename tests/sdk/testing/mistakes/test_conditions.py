"""A future that is used in place of its result pauses the invocation, unless some code may still await it."""

import asyncio
from types import SimpleNamespace

import pytest

from holdfast import Context
from tests.sdk.testing.mistakes.rig import act, begin_under_earlier_rules, effects, finishes, stops

WRONG = [
    "if ctx.run(act, 1): pass",
    "if not ctx.run(act, 1): pass",
    "while ctx.run(act, 1): break",
    "if yes and ctx.step(name='a')(act, 1): pass",
    "x = ctx.run(act, 1) or 0",
    "x = not ctx.run(act, 1)",
    "x = 1 if ctx.signal('go', bool) else 2",
    "assert ctx.run(act, 1)",
    "x = [n for n in (1, 2) if ctx.run(act, n)]",
    "if flow.ctx.run(act, 1): pass",
    "step = ctx.step(name='a')\nif step(act, 1): pass",
    "if ctx.run(\n    act, 1\n): pass",
    "ok = ctx.run(act, 1)\nif ok: pass",
    "ok = ctx.run(act, 1)\nif not ok: raise ValueError(f'{ok}')",
    "if ok := ctx.run(act, 1): pass",
    "if ctx.run(act, 1) == 'paid': pass",
    "status = ctx.run(act, 1)\nif status != 'paid': pass",
    "x = f'Hello {ctx.run(act, 1)}'",
]
CORRECT = [
    "f = ctx.run(act, 1)\nif f is not None: WAIT(f)",
    "f = ctx.run(act, 1)\nif f: WAIT(f)",
    "f = ctx.run(act, 1)\nif f: kept.append(f)",
    "f = ctx.run(act, 1) if yes else None\nif f: WAIT(f)",
    "f = None if not yes else ctx.sleep(1)\nif f: pass",
    "f = None\nif yes: f = ctx.sleep(1)\nif f: pass",
    "f = ctx.run(act, 1)\nkept.append(f or None)",
    "if f := ctx.run(act, 1): WAIT(f)",
    "kept.append(f := ctx.run(act, 1))\nif f: pass",
    "f = ctx.run(act, 1)\nif f: (lambda: kept.append(f))()",
    "f = ctx.run(act, 1)\nif f:\n    x, y = 1, [yes, f]",
    "fs = {'a': ctx.run(act, 1)}\nif fs.get('a'): WAIT(fs['a'])",
    "fs = {'a': ctx.sleep(1)}\nf = fs.get('a')\nif f: pass",
    "ctx.fs = {'a': ctx.sleep(1)}\nif ctx.fs.get('a'): pass",
    "f = ctx.sleep(1)\nx = f'{f}'",
    "def is_set(f):\n    if f: pass\n    f = ctx.sleep(1)\nis_set(ctx.sleep(1))",
    "kept.append(ctx.run(act, 1))\nassert all(kept)",
]


def handler(body, is_async):
    """Return a handler that runs the lines, and then acts."""
    lines = f"kept = []\n{body}\nWAIT(ctx.run(act, 'after'))".replace("\n", "\n    ")
    lines = lines.replace("WAIT", "await " if is_async else "result_of")
    source = f"def code(ctx: Context) -> None:\n    flow = SimpleNamespace(ctx=ctx); yes = True\n    {lines}"
    names = {"Context": Context, "SimpleNamespace": SimpleNamespace, "act": act, "result_of": lambda f: f.result()}
    exec(compile("async " * is_async + source, __file__, "exec"), names)  # noqa: S102
    return names["code"]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("body", WRONG)
async def test_a_future_that_nothing_can_await_stops_the_handler(body, is_async):
    assert await stops(handler(body, is_async), "a future that was not awaited") == []


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("body", CORRECT)
async def test_a_correct_program_finishes(body, is_async):
    await finishes(handler(body, is_async))
    assert "after" in effects


async def test_corrected_code_takes_the_right_branch():
    async def wrong(ctx: Context) -> bool:
        await ctx.run(act, "order")
        try:
            is_paid = ctx.run(act, "check")
            if is_paid:
                await ctx.run(act, "ship")
        except Exception:  # noqa: BLE001
            await ctx.run(act, "fallback")
        return is_paid

    async def fixed(ctx: Context) -> None:
        await ctx.run(act, "order")
        if await ctx.run(act, "check"):
            await ctx.run(act, "ship")

    assert await stops(wrong, r"a condition tests .*test_conditions.py:\d+", fixed=fixed) == ["order"]
    assert effects == ["order", "check"]


async def test_a_helper_may_return_a_future_that_it_has_tested():
    def begin(ctx):
        future = ctx.run(act, 1)
        assert future
        return future

    async def code(ctx: Context) -> None:
        await asyncio.gather(begin(ctx))

    await finishes(code)


async def test_earlier_rules_go_on(monkeypatch):
    begin_under_earlier_rules(monkeypatch)
    await finishes(handler(WRONG[0], is_async=True))
