"""The search for the values that outlive a handler."""

import sys
from types import ModuleType

from holdfast._handler.sameness import lasting


def test_a_large_module_of_the_app_does_not_hide_what_the_handler_holds(monkeypatch):
    catalog = ModuleType("tests.catalog")
    catalog.prices = [[number] for number in range(lasting.SEARCHED_MAX)]
    monkeypatch.setitem(sys.modules, catalog.__name__, catalog)
    calls = []
    registry = {"tools": [{"calls": calls}]}

    def handler():
        return registry

    assert lasting.LastingValues(handler).may_hold(calls)
