"""Test durable code with the real engine in the test's own process: no ports, no files, and a virtual clock.

::

    from holdfast.testing import Engine

    async def test_a_reminder_comes_after_three_days() -> None:
        async with Engine([approval]) as engine:
            run = await engine.send(request_leave["ada"], "two weeks")
            await engine.advance("3d")
            assert mailbox == ["please decide about ada"]
            await engine.call(decide["ada"], True)
            assert await run.result() == "enjoy"

The log, the state machine, the timers and the SDK are the production code. As with ``serve``, the app sees the context
variables that were set before it began. In addition:

* **Every await is a replay.** A handler is suspended whenever it waits, and restarts from its journal.
  Non-deterministic code fails here, and not on the day of a deployment. ``replay="never"`` turns it off.
* **Time stands still** until the test moves it with `Engine.advance`. While the test waits for a result and nothing is
  left to do, time skips from timer to timer: retries and sleeps take no time.
* **Crashes**: `Engine.crash` kills the app or the node. ``crash_rate=0.2`` crashes the app after one step in five,
  before its result is recorded: that step's side effects happen again, as in production.

`SyncEngine` is the same for tests without asyncio. `holdfast.testing.pytest_plugin` has fixtures that create engines.
`eager` needs no engine: it runs the jobs of tasks at once, in the test's own thread.
"""

from importlib import import_module as _import_module

from holdfast_proto.installation import require_server

require_server("holdfast.testing")
_import_module("holdfast_cluster")  # It refuses an SDK of another release, before the imports below fail obscurely.

from holdfast.testing._driver import EngineFailed, HandlerFailed  # noqa: E402
from holdfast.testing._eager.block import eager  # noqa: E402
from holdfast.testing._engine import Engine, EngineOptions  # noqa: E402
from holdfast.testing._sync_engine import SyncEngine  # noqa: E402

__all__ = ["Engine", "EngineFailed", "EngineOptions", "HandlerFailed", "SyncEngine", "eager"]
