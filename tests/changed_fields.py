"""A table of changes to the fields of an argument's class, in the form of `tests.changed_signatures`.

The old release is deployed first. Only the `EXCEPTIONS` change a value, and only the `REMOVALS` drop one.
"""

import re

from tests.changed_signatures import WAITS, Change

IMPORTS = """
from typing import NamedTuple, NotRequired, TypedDict
import msgspec
from pydantic import AliasChoices, AliasPath, BaseModel, Field, computed_field, field_validator, model_validator
"""
HEADS = {
    "dataclass": "@dataclass\nclass {}:",
    "model": "class {}(BaseModel):",
    "struct": "class {}(msgspec.Struct):",
    "typed_dict": "class {}(TypedDict):",
    "open_model": "class {}(BaseModel, extra='allow'):",
    "ignoring_model": "class {}(BaseModel, extra='ignore'):",
    "named_tuple": "class {}(NamedTuple):",
    "array_struct": "class {}(msgspec.Struct, array_like=True):",
}
STYLES = ("dataclass", "model", "struct", "typed_dict")


def classes(style, fields):
    """Return the source of ``Order``, whose lines ``fields`` separates with "; ". Those after " / " are of ``Line``."""
    if style == "typed_dict":
        fields = re.sub(r": (\w+) = [^;/ ]+", r": NotRequired[\1]", fields)
    bodies = zip(("Order", "Line"), fields.split(" / "), strict=False)
    return "".join(
        "\n    ".join((HEADS[style].format(name), *body.split("; "))) + "\n" for name, body in reversed(list(bodies))
    )


def change(style, name, old, old_call, on_new, new, new_call, on_old, parameters="order: Order"):
    """Return a row whose classes have names of their own, since a node tells fields apart by their class's name."""
    name = f"{style}_{name}"
    row = parameters, old_call, on_new, parameters, new_call, on_old, classes(style, old), classes(style, new)
    prefix = name.title().replace("_", "")
    return Change(name, *(text and re.sub(r"\b(Order|Line)\b", rf"{prefix}\1", text) for text in row))


ID, PLAIN, RUSH = "id: int", "Order(id=7)", "Order(id=7, rush=True)"
AMOUNT, BY_AMOUNT = "id: int; amount: int = 1000", "Order(id=7, amount=700)"
CENTS, BY_CENTS = "id: int; cents: int = 1000", "Order(id=7, cents=700)"
CHEAP = "Order(id=7, cents=300)"
CHECKS = "def __post_init__(self):;     if self.cents > 500: raise ValueError('too much')"
MOVES = (
    "@model_validator(mode='before'); @classmethod; "
    "def move(cls, data): return {'cents' if name == 'amount' else name: each for name, each in data.items()}"
)
PASSES = "@model_validator(mode='before'); @classmethod; def check(cls, data): return data"
DISCARDS = (
    "@model_validator(mode='before'); @classmethod; def drop(cls, data):;     data.pop('amount', 0);     return data"
)
REFUSES = (
    "@field_validator('cents'); @classmethod; def limit(cls, cents):; "
    "    if cents > 500: raise ValueError('too much');     return cents"
)


# fmt: off
def common_changes(style):
    """Return the changes that each style of class can have."""
    return [change(style, *row) for row in [
        ("added", ID, PLAIN, PLAIN, f"{ID}; rush: bool = False", RUSH, WAITS),
        ("added_unused", ID, PLAIN, PLAIN, f"{ID}; rush: bool = False", PLAIN, PLAIN),
        ("added_required", ID, PLAIN, WAITS, f"{ID}; rush: bool", RUSH, WAITS),
        ("renamed", AMOUNT, BY_AMOUNT, WAITS, CENTS, BY_CENTS, WAITS),
        ("renamed_required", f"{ID}; amount: int", BY_AMOUNT, WAITS, f"{ID}; cents: int", BY_CENTS, WAITS),
        ("renamed_beside_parameter", AMOUNT, f"3, {BY_AMOUNT}", WAITS, CENTS, f"3, {BY_CENTS}", WAITS,
         "user: int, order: Order | None"),
        ("added_nested", f"line: Line / {ID}", "Order(line=Line(id=7))", "Order(line=Line(id=7))",
         f"line: Line / {ID}; rush: bool = False", "Order(line=Line(id=7, rush=True))", WAITS),
        ("renamed_in_nested_list",
         f"lines: list[Line] / {AMOUNT}", "Order(lines=[Line(id=6), Line(id=7, amount=700)])", WAITS,
         f"lines: list[Line] / {CENTS}", "Order(lines=[Line(id=6), Line(id=7, cents=700)])", WAITS),
        ("renamed_unused", AMOUNT, PLAIN, PLAIN, CENTS, PLAIN, PLAIN),
        ("text_to_bytes", f"{ID}; scan: str", "Order(id=7, scan='YWJj')", WAITS,
         f"{ID}; scan: bytes", "Order(id=7, scan=b'abc')", WAITS),
        ("added_in_list", ID, f"[{PLAIN}]", f"[{PLAIN}]", f"{ID}; rush: bool = False", f"[{PLAIN}, {RUSH}]", WAITS,
         "orders: list[Order]"),
        ("renamed_in_dict", AMOUNT, f"{{'a': {BY_AMOUNT}}}", WAITS, CENTS, f"{{'a': {BY_CENTS}}}", WAITS,
         "orders: dict[str, Order]"),
    ]]


RENAMINGS = [change(*row) for row in [
    ("model", "alias", AMOUNT, BY_AMOUNT, BY_AMOUNT,
     f"{ID}; cents: int = Field(1000, alias='amount')", BY_AMOUNT, BY_AMOUNT),
    ("model", "alias_choices", AMOUNT, BY_AMOUNT, BY_CENTS,
     f"{ID}; cents: int = Field(1000, validation_alias=AliasChoices('cents', 'amount'))", BY_CENTS, WAITS),
    ("struct", "alias", AMOUNT, BY_AMOUNT, BY_CENTS,
     f"{ID}; cents: int = msgspec.field(default=1000, name='amount')", BY_CENTS, BY_AMOUNT),
    ("model", "added_alias", f"{ID}; net_cents: int = 1000", "Order(id=7, net_cents=700)", WAITS,
     f"{ID}; net_cents: int = Field(1000, alias='netCents')", "Order(id=7, netCents=700)", WAITS),
    ("model", "moving_validator", AMOUNT, BY_AMOUNT, BY_CENTS, f"{CENTS}; {MOVES}", BY_CENTS, WAITS),
    ("model", "other_validator", AMOUNT, BY_AMOUNT, WAITS, f"{CENTS}; {PASSES}", BY_CENTS, WAITS),
    ("model", "alias_path", f"{ID}; price: dict[str, int]", "Order(id=7, price={'net': 700})", BY_CENTS,
     f"{ID}; cents: int = Field(validation_alias=AliasChoices('cents', AliasPath('price', 'net')))", BY_CENTS, WAITS),
    ("model", "computed_field", ID, PLAIN, PLAIN,
     f"{CENTS}; @computed_field; def euros(self) -> int: return self.cents // 100", BY_CENTS, WAITS),
    ("model", "computed_field_removed",
     f"{ID}; @computed_field; def label(self) -> str: return f'order {{self.id}}'", PLAIN, PLAIN,
     f"{ID}; rush: bool = False", RUSH, WAITS),
    ("open_model", "renamed", AMOUNT, BY_AMOUNT, WAITS, CENTS, BY_CENTS, WAITS),
    *((style, "reordered", f"{ID}; cents: int", BY_CENTS, WAITS, f"cents: int; {ID}", BY_CENTS, WAITS)
      for style in ("named_tuple", "array_struct")),
]]

VALIDATORS = [change(*row) for row in [
    ("model", "added_validator", CENTS, BY_CENTS, WAITS, f"{CENTS}; {REFUSES}", CHEAP, CHEAP),
    ("model", "stricter_validator", f"{CENTS}; {REFUSES.replace('500', '900')}", BY_CENTS, WAITS,
     f"{CENTS}; {REFUSES}", CHEAP, CHEAP),
    ("dataclass", "added_check", CENTS, BY_CENTS, WAITS, f"{CENTS}; {CHECKS}", CHEAP, CHEAP),
]]

REMOVALS = [change(*row) for row in [
    *((style, "removed", f"{ID}; rush: bool = False", RUSH, PLAIN, ID, PLAIN, PLAIN)
      for style in (*STYLES, "ignoring_model")),
    *((style, "removed_required", f"{ID}; rush: bool", RUSH, PLAIN, ID, PLAIN, WAITS) for style in STYLES),
    ("model", "discarding_validator", AMOUNT, BY_AMOUNT, PLAIN, f"{CENTS}; {DISCARDS}", BY_CENTS, WAITS),
]]
"""The new release drops a field on purpose."""

EXCEPTIONS = [
    Change("changed_default", "user: int, cents: int = 1000", "7", "7, 500",
           "user: int, cents: int = 500", "7", "7, 1000"),
]
"""These are misread as the manual says."""
# fmt: on

FIELD_CHANGES = [
    *(row for style in STYLES for row in common_changes(style)),
    *RENAMINGS,
    *VALIDATORS,
    *REMOVALS,
    *EXCEPTIONS,
]
