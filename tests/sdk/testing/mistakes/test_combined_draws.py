"""The bytecode tells a draw of ``ctx.uuid`` that is a whole key from one that is only a part of it."""

import sys
import uuid
from types import SimpleNamespace

import pytest

from holdfast._calls.call_sites import is_combined_with_variable

PARTS = [
    "f'{DRAW}-{item}'",
    "f'{item}-{DRAW}'",
    "f'{DRAW.hex}-{row.id}'",
    "f'{DRAW!s:.8}-{item:>3}'",
    "str(DRAW) + item",
    "item + DRAW.hex",
    "DRAW.hex + '-' + item",
    "item + f'-{DRAW}'",
    "'{}-{}'.format(DRAW, item)",
    "uuid5(DRAW, item)",
    "str(uuid.uuid5(DRAW, str(row.id)))",
    "(lambda: f'{DRAW}-{item}')()",
]
WHOLE_KEYS = [
    "DRAW",
    "str(DRAW)",
    "DRAW.hex",
    "f'{DRAW}'",
    "f'charge-{DRAW}'",
    "f'{PREFIX}-{DRAW}'",
    "'charge-' + str(DRAW)",
    "'charge-{}'.format(DRAW)",
    "f'{DRAW}-{ctx.key}'",
    "uuid.uuid5(DRAW, 'charge')",
    "(DRAW, item)",
    "[DRAW] + [item]",
    "send(DRAW, item) + item",
    "f'charge-{DRAW if item else 0}'",
]


@pytest.mark.parametrize("statement", ["key = KEY", "send(item, KEY, item)", "send(row, item, KEY)", "send(key=KEY)"])
@pytest.mark.parametrize("key", PARTS + WHOLE_KEYS)
def test_only_a_variable_in_the_same_key_counts(key, statement):
    found = []

    def draw(name):
        frame = sys._getframe(1)
        found.append(is_combined_with_variable(frame.f_code, frame.f_lasti))
        return uuid.UUID(int=1)

    names = {"PREFIX": "charge", "uuid5": uuid.uuid5, "send": lambda *args, **kwargs: ""}
    line = statement.replace("KEY", key).replace("DRAW", 'ctx.uuid("charge")')
    exec(f"def code(ctx, uuid, row):\n    for item in 'a':\n        {line}", names)  # noqa: S102
    names["code"](SimpleNamespace(uuid=draw, key="k"), uuid, SimpleNamespace(id=1))
    assert found == [key in PARTS]
