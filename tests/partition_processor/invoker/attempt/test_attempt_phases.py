"""An attempt changes its phase only as its table allows, and no other module writes its fields."""

import ast
from pathlib import Path

import pytest

from holdfast_partition_processor import invoker
from holdfast_partition_processor.invoker.attempt.attempt import Attempt, Phase


def test_an_attempt_that_is_over_cannot_come_back():
    attempt = Attempt(owner=None, invocation=None, journal=None, known_entries=1)
    attempt.take_slot(0.0)
    attempt.end(sent_end=False)
    attempt.forget()
    with pytest.raises(AssertionError, match="from OVER to OPEN"):
        attempt.reopen()
    assert attempt.phase is Phase.OVER


def test_only_its_own_methods_write_an_attempt():
    writes = [
        f"{path.name}:{node.lineno}"
        for path in Path(invoker.__file__).parent.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value).endswith(("attempt", "holder", "reader"))
    ]
    assert writes == []
