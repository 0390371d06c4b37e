"""What the bytecode shows of cleanup, for random nests of statements."""

import asyncio
import dis
import random
from contextlib import suppress

import pytest

from holdfast._handler.runners.control_flow import (
    Sequel,
    catching_lines,
    clause_entries,
    cleans_up,
    handler_lines,
    raising_lines,
    sequel_of_clause,
)

CLAUSES = [
    ["try:", "finally:"],
    ["try:", "except KeyError:"],
    ["try:", "except:"],
    ["try:", "except (kinds() if flag else KeyError) as error:", "else:", "finally:"],
    ["try:", "except* KeyError:", "finally:"],
    ["with manager():"],
    ["async with manager():"],
    ["async for item in items():"],
    ["while flag():"],
    ["if flag():", "else:"],
]


def block(dice, depth, is_cleanup, clauses):
    """Yield the lines of a block, each with whether it is a call in one of the clauses, or None if it is no call."""
    indent = "    " * depth
    for _ in range(dice.randint(1, 2)):
        if depth > 3 or dice.random() < 0.3:
            yield indent + dice.choice(["await work()", "value = work().result()"]), is_cleanup
            continue
        for clause in dice.choice(CLAUSES):
            yield indent + clause, None
            yield from block(dice, depth + 1, is_cleanup or clause.startswith(clauses), clauses)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("clauses", [("finally",), ("finally", "except")])
def test_exactly_the_calls_in_the_clauses_are_found(seed, clauses):
    dice = random.Random(seed)
    for _ in range(50):
        lines = [("async def handler():", None), *block(dice, 1, False, clauses)]
        source = "\n".join(text for text, _ in lines)
        found = handler_lines(compile(source, "<program>", "exec").co_consts[0], only_finally=len(clauses) == 1)
        calls = {number: is_cleanup for number, (_, is_cleanup) in enumerate(lines, 1) if is_cleanup is not None}
        assert {number: number in found for number in calls} == calls, source


class Program:
    """Runs a block with random conditions, and notes what it calls."""

    def __init__(self, source, dice):
        self.dice, self.events = dice, []
        names = {name: getattr(self, name) for name in ("work", "flag", "items")}
        names |= {"manager": lambda: self, "kinds": lambda: KeyError, "asyncio": asyncio}
        exec(source, names)  # noqa: S102
        self.coroutine = names["handler"]()

    def work(self):
        self.events.append("call")
        return self

    def __await__(self):
        yield

    def result(self): ...

    def flag(self):
        return self.dice.random() < 0.5

    async def items(self):
        while await self or self.flag():
            yield

    def __enter__(self): ...

    def __exit__(self, *_): ...

    async def __aenter__(self): ...

    async def __aexit__(self, *_): ...

    @property
    def cleans_up(self):
        return cleans_up(self.coroutine.cr_code, self.coroutine.cr_frame.f_lasti)

    def resume(self, error=None):
        """Return whether it waits again."""
        self.events.clear()
        with suppress(StopIteration, KeyError, asyncio.CancelledError):
            self.coroutine.throw(error) if error else self.coroutine.send(None)
            return True
        return False


@pytest.mark.parametrize("seed", range(2))
def test_a_cancellation_runs_no_clause_unless_cleanup_was_found(seed):
    dice, found = random.Random(seed), 0
    for _ in range(150):
        source = "\n".join(["async def handler():", *(text for text, _ in block(dice, 1, False, ()))])
        program = Program(source, dice)
        while program.resume():
            if not program.cleans_up:
                found += 1
                assert not program.resume(asyncio.CancelledError), source
                assert not program.events, source
                break
    assert found > 10


@pytest.mark.parametrize(
    ("body", "has_cleanup"),
    [
        ("return await work()", False),
        ("with manager():\n  return await work()", False),
        ("async with manager():\n  return await work()", False),
        ("try:\n  await work()\nexcept (KeyError, Exception) as error:\n  raise OSError from error", False),
        ("try:\n  await work()\nexcept asyncio.CancelledError:\n  work()", True),
        ("try:\n  await work()\nexcept (KeyError, BaseException):\n  work()", True),
        ("try:\n  with manager():\n    await work()\nfinally:\n  work()", True),
        ("await work()\ntry:\n  work()\nfinally:\n  work()", False),
    ],
)
def test_cleanup_around_a_wait(body, has_cleanup):
    program = Program("async def handler():\n " + body.replace("\n", "\n "), None)
    program.resume()
    assert program.cleans_up == has_cleanup


@pytest.mark.parametrize("clause", ["except KeyError:", "except (KeyError, OSError) as error:", "except* KeyError:"])
@pytest.mark.parametrize("loop", ["if flag():", "while True:"])
@pytest.mark.parametrize(
    ("ending", "is_raising"),
    [
        ("raise", True),
        ("raise OSError from None", True),
        ("for item in items():\n await undo(item)\nraise", True),
        ("async with manager():\n await work()\nraise", True),
        ("try:\n await work()\nexcept OSError:\n pass\nraise", True),
        ("await work()", False),
        ("if flag():\n raise", False),
    ],
)
def test_a_clause_that_can_only_raise_is_found(loop, clause, ending, is_raising):
    lines = ["async def handler():", f" {loop}", "  try:", "   await work()", f"  {clause}", "   await undo()"]
    source = "\n".join([*lines, *(f"   {line}" for line in ending.splitlines()), " await work()"])
    found = raising_lines(compile(source, "<program>", "exec").co_consts[0])
    assert found & {4, 6} == ({6} if is_raising else set())


HEADERS = {
    "KeyError": set(),
    "(OSError, kinds.Declined) as error": set(),
    "holdfast.Cancelled": {"cancelled"},
    "(KeyError, TerminalError)": {"cancelled"},
    "OutcomeUnknown": {"unknown"},
    "Exception as error": {"cancelled", "unknown"},
}
"""The errors that each catches."""


@pytest.mark.parametrize("keyword", ["except", "except*"])
def test_only_the_first_clause_that_would_catch_a_cancellation_or_an_unknown_outcome_is_found(keyword):
    dice = random.Random(0)
    for _ in range(60):
        headers = [f" {each}" for each in dice.sample([*HEADERS], dice.randint(1, 3))]
        headers += [""] * (keyword == "except" and dice.random() < 0.3)
        lines, expected = ["async def handler():", " try:", "  await work()"], set()
        uncaught = {"cancelled", "unknown"}
        for header in headers:
            lines += [f" {keyword}{header}:", "  try:", "   await work()", "  except OSError:", "   log(Exception)"]
            if caught := uncaught & HEADERS.get(header.strip(), uncaught):
                expected |= {len(lines) - 2, len(lines)}
                uncaught -= caught
        source = "\n".join([*lines, " await work()"])
        calls = {number for number, line in enumerate(source.splitlines(), 1) if line.endswith(")")}
        assert catching_lines(compile(source, "<program>", "exec").co_consts[0]) & calls == expected, source


@pytest.mark.parametrize("block", ["if flag():", "async with manager():", "for item in items():"])
@pytest.mark.parametrize(
    ("caught", "clause", "after", "sequel"),
    [
        ("TerminalError", "raise", "await work()", Sequel.RAISES),
        ("Exception", "return work()", "await work()", Sequel.RETURNS),
        ("TerminalError", "pass", "log(work())", Sequel.RETURNS),
        ("TerminalError", "pass", "await work()", Sequel.GOES_ON),
        ("TerminalError", "pass", "work().result()", Sequel.GOES_ON),
        ("(TerminalError, Cancelled)", "raise", "pass", None),
        ("KeyError", "raise", "pass", None),
    ],
)
def test_what_follows_a_clause(block, caught, clause, after, sequel):
    lines = ["async def handler():", f" {block}", "  try:", "   work()", f"  except {caught}:", "   await undo()"]
    code = compile("\n".join([*lines, f"   {clause}", f" {after}"]), "<program>", "exec").co_consts[0]
    offset = next(start for start, _, line in code.co_lines() if line == 4)
    is_repeated = block.startswith("for") and clause == "pass"
    assert sequel_of_clause(code, clause_entries(code, offset)[0]) is (Sequel.GOES_ON if is_repeated else sequel)


def test_a_function_is_disassembled_once_for_all_questions(monkeypatch):
    """Each time takes a tenth of a second for an agent framework's main function, and blocks the event loop."""

    async def book(ctx):
        try:
            await ctx.reserve()
        except Exception:  # noqa: BLE001 - the subject of the test
            await ctx.release()

    code, disassembled, disassemble = book.__code__, [], dis.Bytecode
    monkeypatch.setattr(dis, "Bytecode", lambda code: disassembled.append(code) or disassemble(code))
    entries = {entry for offset in range(0, len(code.co_code), 2) for entry in clause_entries(code, offset)}
    assert Sequel.RETURNS in {sequel_of_clause(code, entry) for entry in entries}
    assert catching_lines(code)
    assert disassembled == [code]
