"""`SyncEngine` and its fixture, in tests without an event loop."""

import threading
from datetime import timedelta

import pytest

from holdfast import Context, Service
from holdfast.testing import HandlerFailed, SyncEngine
from holdfast.testing.pytest_plugin import holdfast_sync_engine

__all__ = ["holdfast_sync_engine"]  # a fixture is found by its name in the module


def reminders(text, ran):
    service = Service("reminders")

    @service.handler
    def remind(ctx: Context) -> str:
        ctx.run(ran.append, "before").result()
        ctx.sleep("3d").result()
        return text

    @service.handler
    async def broken(ctx: Context) -> None:
        raise KeyError("always")

    return [service]


def test_a_test_moves_time_crashes_and_deploys(holdfast_sync_engine):
    ran = []
    engine = holdfast_sync_engine(reminders("old", ran))
    started, reminder = engine.now, engine.send_by_name("reminders", "remind")
    engine.settle()
    assert ran == ["before"]
    engine.crash("node")
    engine.deploy(reminders("new", ran), take_over=True)
    engine.advance("3d 1h")
    assert engine.now - started >= timedelta(days=3, hours=1)
    assert (reminder.output(), ran) == ("new", ["before"])
    with pytest.raises(HandlerFailed, match="KeyError"):
        engine.call_by_name("reminders", "broken")


def test_no_thread_stays_after_the_block_or_a_refused_option():
    before = set(threading.enumerate())
    with SyncEngine(reminders("", [])) as engine:
        pass
    with pytest.raises(TypeError, match="no option 'crash_rates'"):
        SyncEngine(reminders("", []), crash_rates=1)
    assert set(threading.enumerate()) <= before
    with pytest.raises(RuntimeError, match="closed"):
        engine.settle()
