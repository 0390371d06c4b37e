"""The SDK parses the app's source even while finalizers parse too, which early releases of Python 3.11 can't bear."""

from __future__ import annotations

import ast
import gc
import re
from pathlib import Path

import pytest

import holdfast
from holdfast._values.syntax import parse


class ParsingGarbage:
    """Its finalizer parses at another depth, as one that logs a traceback does, and leaves more such garbage."""

    def __init__(self, is_wanted):
        self.cycle, self.is_wanted = self, is_wanted

    def __del__(self):
        if self.is_wanted:
            ast.parse("1")
            ParsingGarbage(self.is_wanted)


def test_finalizers_that_parse_in_every_collection_do_not_fail_a_parse():
    is_wanted, thresholds = [True], gc.get_threshold()
    ParsingGarbage(is_wanted)
    gc.set_threshold(100)
    try:
        assert len(parse("total = [1, (2, 3)]\n" * 500).body) == 500
    finally:
        is_wanted.clear()
        gc.set_threshold(*thresholds)


@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_failed_second_try_leaves_the_collector_as_it_was(monkeypatch, is_enabled):
    errors, was_enabled = [SyntaxError("second"), SystemError("first")], gc.isenabled()

    def failing(_):
        raise errors.pop()

    gc.enable() if is_enabled else gc.disable()
    try:
        with pytest.raises(SyntaxError), monkeypatch.context() as patch:  # noqa: PT012 - pytest itself parses
            patch.setattr(ast, "parse", failing)
            parse("")
        assert gc.isenabled() == is_enabled
    finally:
        gc.enable() if was_enabled else gc.disable()


def test_no_other_module_parses_by_itself():
    files = Path(holdfast.__file__).parent.rglob("*.py")
    assert [each.name for each in files if re.search(r"\bast\.parse\(", each.read_text("utf-8"))] == ["syntax.py"]
