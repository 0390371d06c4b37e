"""Where a function that skips a refused ``interrupt`` is stopped.

That depends on Python's bytecode, so these tests are among the SDK's, which also run on the newest Python.
"""

import asyncio
import sys
import threading
from inspect import iscoroutine

import pytest

from holdfast.agents.langgraph._refusals import InterruptSkipped, RefusalGuard, route_of


class Asked(Exception):
    pass


class Shop:
    def __init__(self):
        self.limit, self.done, self.routes, self.lock = 100, [], [], threading.Lock()

    def interrupt(self):
        if not self.routes:
            raise Asked
        self.routes.clear()
        return False

    async def refuse(self, function, limit, changed=None):
        """Let the function ask, and run it again with another limit."""
        with pytest.raises(Asked) as asked:
            await self._call(function)
        self.limit, self.done, self.routes = limit, [], [route_of(asked.value)[:-1]]
        await self._call(RefusalGuard(lambda: self.routes).wrap(changed or function))

    async def _call(self, function):
        if iscoroutine(result := function(self)):
            await result


def in_one_line(shop):
    return shop.done.append("paid") if shop.limit > 500 or shop.interrupt() else shop.done.append("declined")


def returns_early(shop):
    if shop.limit > 500:
        shop.done = ["paid"]
        return
    shop.done.append("paid" if shop.interrupt() else "declined")


def confirm(shop, cents):
    return bool(cents < shop.limit or shop.interrupt())


def calls_a_helper_twice(shop):
    confirm(shop, 5)
    shop.done.append("paid" if confirm(shop, 500) else "declined")


def calls_a_helper_in_a_loop(shop):
    answers = [confirm(shop, cents) for cents in (5, 500)]
    shop.done.append("paid" if all(answers) else "declined")


def calls_itself(shop, depth=1):
    return calls_itself(shop, depth - 1) if depth else in_one_line(shop)


def asks_in_an_except_clause(shop):
    try:
        range(shop.limit).index(500)
    except ValueError:
        if not shop.interrupt():
            shop.done.append("declined")
            return
    shop.done.append("paid")


async def awaits(shop):
    try:
        async with asyncio.timeout(0):
            await asyncio.Event().wait()
    except TimeoutError:
        await asyncio.sleep(0)
    in_one_line(shop)


async def awaits_a_helper(shop):
    await awaits(shop)


@pytest.mark.parametrize(
    "function",
    [
        in_one_line,
        returns_early,
        calls_a_helper_twice,
        calls_a_helper_in_a_loop,
        calls_itself,
        asks_in_an_except_clause,
        awaits_a_helper,
    ],
)
async def test_a_function_is_stopped_only_if_it_skips_its_interrupt(function):
    shop, tracer = Shop(), sys.gettrace()
    await shop.refuse(function, limit=200)
    assert shop.done == ["declined"]
    with pytest.raises(InterruptSkipped):
        await shop.refuse(function, limit=999)
    assert (shop.done, sys.gettrace()) == ([], tracer)


async def test_cleanup_runs():
    def pay(shop):
        try:
            with shop.lock:
                if shop.limit < 500:
                    shop.interrupt()
        finally:
            shop.done.append("closed")
        shop.done.append("paid")

    shop = Shop()
    with pytest.raises(InterruptSkipped):
        await shop.refuse(pay, limit=999)
    assert (shop.done, shop.lock.locked()) == (["closed"], False)


async def test_an_error_before_the_interrupt_is_raised_as_usual():
    def pay(shop):
        if shop.limit is None:
            raise ConnectionError("no limit")
        shop.interrupt()

    with pytest.raises(ConnectionError):
        await Shop().refuse(pay, limit=None)


async def test_changed_code_runs_with_a_warning(caplog):
    shop = Shop()
    await shop.refuse(lambda shop: shop.interrupt(), limit=100, changed=lambda shop: shop.done.append("edited"))
    assert shop.done == ["edited"]
    assert "has changed since its refused request" in caplog.text
