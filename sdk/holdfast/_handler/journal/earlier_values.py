"""Reads values for a journal that is older than `LOSSLESS_RULES`, which the previous SDK may have to replay."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from holdfast._handler.journal.rules import LOSSLESS_RULES
from holdfast._values.mode import Mode, in_mode

S = TypeVar("S")
T = TypeVar("T")


def read_under(rules: int, read: Callable[[S], T], source: S) -> T:
    """Call ``read`` outside the handler's own context variables, which have the mode for its rules."""
    if rules >= LOSSLESS_RULES:
        return read(source)
    with in_mode(Mode.as_release_0_10):
        return read(source)
