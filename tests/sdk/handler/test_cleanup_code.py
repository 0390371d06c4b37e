"""The lines of ``finally`` and ``except``, as the bytecode shows them, for random nests of statements."""

import random

import pytest

from holdfast._handler.runners.cleanup_code import handler_lines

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
