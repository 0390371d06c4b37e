"""A leader tracks paused and failing invocations, and retries them as soon as their endpoint is back."""

from __future__ import annotations

from types import SimpleNamespace

from msgspec.structs import replace

from holdfast_cluster.admin.deployments.queues import local_queues
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.attempt.attempt_failure import FIXED_DELAY
from holdfast_partition_processor.leader.leadership import LeaderDuties
from holdfast_partition_processor.leader.tracking.retry_on_reconnect import RetryOnReconnect
from holdfast_partition_processor.leader.tracking.stalled import StalledInvocations
from holdfast_partition_processor.model.command import (
    AttemptFailed,
    Deployment,
    Failure,
    Handler,
    HandlerType,
    HttpEndpoint,
    Pause,
    PayloadRule,
    Retry,
    Service,
    ServiceType,
    TimerFired,
)
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_partition_processor.model.log_encoding import encode_batch
from holdfast_partition_processor.model.tables import sortable_id
from tests.partition_processor.leader.fakes import FakeInvoker, invocation_id, invoke, loop_iterations, output
from tests.partition_processor.leader.fixture import Fixture

HANDLER = ("greeter", "greet")
ADDRESS = "shop:9080"


class Watched(Fixture):
    """A partition whose endpoint is down until `sessions.up` is called."""

    def duties(self, processor):
        handler = Handler("greet", HandlerType.SERVICE, PayloadRule(), PayloadRule())
        services = (Service("greeter", ServiceType.SERVICE, (handler,)),)
        deployment = Deployment("dp_1", ADDRESS, 0, "", 1, 7, services)
        self.sessions = getattr(self, "sessions", None) or Sessions()
        self.deployment, catalog = deployment, Catalog.of([deployment])

        def stalled(processor):
            reconnects = RetryOnReconnect(processor, lambda: catalog, self.sessions)
            self.stalled = StalledInvocations(processor.storage, reconnects)
            return self.stalled

        return LeaderDuties(processor, invoker=FakeInvoker, courier=lambda *_: None, stalled=stalled)

    def counts(self):
        stalls = self.stalled.handlers.get(HANDLER)
        return None if stalls is None else (len(stalls.paused), len(stalls.failing), len(stalls.failing_persistently))

    def fired(self):
        return [command for command in self.log.commands() if isinstance(command, TimerFired)]


class Sessions:
    def __init__(self):
        self.callbacks = []

    def when_up(self, deployment, call):
        assert deployment.address == ADDRESS
        self.callbacks.append(call)

    def up(self):
        callbacks, self.callbacks = self.callbacks, []
        for call in callbacks:
            call()


def failed(number, attempt, then, *, reached=True):
    return AttemptFailed(invocation_id(number), attempt, Failure(500, "no"), then, reached=reached)


async def submit(f, *commands):
    for command in commands:
        f.processor.submit(command)
    await f.commit()


async def test_failing_and_paused_invocations_are_counted_until_they_progress():
    f = Watched()
    f.log.run()
    await submit(f, invoke(1), invoke(2))
    assert f.counts() is None
    await submit(f, failed(1, 1, Pause()), failed(2, 1, Retry(9_000)))
    assert f.counts() == (1, 1, 0)
    started = f.stalled.handlers[HANDLER].failing[invocation_id(2)]
    documented_failures = 5
    for attempt in range(2, documented_failures + 1):
        f.now_ms += 10_000
        due = f.processor.invocation(invocation_id(2)).next_retry_ms
        await submit(f, TimerFired(due, b"\x02" + invocation_id(2) + (attempt - 1).to_bytes(4, "big")))
        assert f.counts()[1] == 1, "it still counts as failing during its retry"
        await submit(f, failed(2, attempt, Retry(f.now_ms + 9_000)))
    assert f.counts() == (1, 0, 1)
    assert f.stalled.handlers[HANDLER].failing_persistently[invocation_id(2)] == started
    due = f.processor.invocation(invocation_id(2)).next_retry_ms
    await submit(f, TimerFired(due, b"\x02" + invocation_id(2) + documented_failures.to_bytes(4, "big")))
    attempt = f.processor.invocation(invocation_id(2)).attempt
    done = output(type("Started", (), {"invocation": f.processor.invocation(invocation_id(2))}))
    assert done.attempt == attempt
    await submit(f, done)
    assert f.counts() == (1, 0, 0)


async def test_a_long_back_off_counts_as_persistent_from_the_first_failure():
    f = Watched()
    f.log.run()
    await submit(f, invoke(1))
    await submit(f, failed(1, 1, Retry(f.now_ms + 3_600_000)))
    assert f.counts() == (0, 0, 1)
    f.now_ms = f.processor.invocation(invocation_id(1)).next_retry_ms
    await submit(f, TimerFired(f.now_ms, b"\x02" + invocation_id(1) + (1).to_bytes(4, "big")))
    await submit(f, failed(1, 2, Retry(f.now_ms + 9_000)))
    assert f.counts() == (0, 0, 1), "a shorter back-off is not progress"


async def test_a_new_leader_finds_the_stalled_invocations_of_earlier_terms():
    f = Watched()
    commands = [*(invoke(number) for number in range(600)), failed(599, 1, Pause()), failed(3, 1, Retry(9_000))]
    f.log.append_foreign(1, encode_batch(1, commands))
    f.log.elect()
    f.log.commit()
    assert f.processor.stalled(b"", 10) is None, "the first scan is not finished"
    while f.stalled._reading is not None:
        await loop_iterations(50)
    assert f.counts() == (1, 1, 0)
    first, last = sorted(sortable_id(invocation_id(number)) for number in (3, 599))
    assert f.processor.stalled(b"", 10) == [first, last]
    assert f.processor.stalled(b"", 1) == [first]
    assert f.processor.stalled(last, 10) == [last]


async def test_a_reconnection_retries_only_the_invocations_that_could_not_reach_the_endpoint():
    f = Watched()
    f.log.run()
    await submit(f, invoke(1), invoke(2))
    await submit(f, failed(1, 1, Retry(60_000), reached=False), failed(2, 1, Retry(60_000)))
    assert f.processor.invocation(invocation_id(1)).next_retry_ms == 60_000
    f.sessions.up()
    await f.commit()
    assert [command.timer[1:25] for command in f.fired()] == [invocation_id(1)]
    assert f.processor.invocation(invocation_id(1)).attempt == 2
    assert f.processor.invocation(invocation_id(2)).attempt == 1


async def test_a_reconnection_does_not_skip_the_back_off_for_the_handlers_own_failures():
    f = Watched()
    f.log.run()
    await submit(f, invoke(1))
    await submit(f, failed(1, 1, Retry(2_000)))
    await submit(f, TimerFired(2_000, b"\x02" + invocation_id(1) + (1).to_bytes(4, "big")))
    await submit(f, failed(1, 2, Retry(60_000), reached=False))
    f.sessions.up()
    await f.commit()
    assert len(f.fired()) == 1, "not yet: half a second, as after its first failure"
    f.now_ms += 600
    f.stalled.reconnects.add(f.processor.invocation(invocation_id(1)))
    f.sessions.up()
    await f.commit()
    assert len(f.fired()) == 2


async def test_a_delay_that_the_endpoint_asked_for_is_not_cut_short_by_a_reconnection():
    f = Watched()
    f.log.run()
    await submit(f, invoke(1))
    throttled = Failure(429, "no", ((FIXED_DELAY, "60000"),))
    await submit(f, AttemptFailed(invocation_id(1), 1, throttled, Retry(60_000), reached=False))
    f.sessions.up()
    await f.commit()
    assert f.fired() == []


async def test_a_reconnection_retries_by_priority_and_then_the_oldest():
    f = Watched()
    f.log.run()
    for number, priority in enumerate((4, 4, 2)):
        f.now_ms += 1_000
        await submit(f, replace(invoke(number), flow=Flow(priority=priority)))
    await submit(f, *(failed(number, 1, Retry(60_000), reached=False) for number in (1, 0, 2)))
    f.sessions.up()
    await f.commit()
    assert [command.timer[1:25] for command in f.fired()] == [invocation_id(number) for number in (2, 0, 1)]


async def test_the_queue_of_an_http_app_that_is_down_has_its_length_and_age():
    f = Watched()
    f.log.run()
    await submit(f, invoke(1), invoke(2))
    f.now_ms += 18_000
    await submit(f, *(failed(number, 1, Retry(60_000), reached=False) for number in (1, 2)))
    catalog = Catalog.of([replace(f.deployment, http=HttpEndpoint())])
    (queue,) = local_queues(SimpleNamespace(catalog=catalog, invokers={}, stalled={0: f.stalled}))
    assert (queue.length, queue.oldest_at_ms) == (2, f.processor.invocation(invocation_id(1)).created_ms)
