"""The budget of new invocations per commit, and the order and the limit of held requests."""

from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from holdfast_cluster.core.routing import admission as module
from holdfast_cluster.core.routing.admission import BUDGET_MAX, BUDGET_MIN, Admission, AdmissionOptions
from holdfast_log.types import Overloaded
from holdfast_partition_processor.model.command import HandlerType, Invoke, Target
from holdfast_partition_processor.model.limits.flow import Flow
from holdfast_proto.names.namespaces import qualify
from tests.waiting import until


class FakeProcessor:
    partition, is_leading, applied_index = 0, True, 0

    def invocation(self, invocation_id: bytes) -> object:
        return object() if invocation_id == b"known" else None


class Bench:
    def __init__(self, held_max: int = 10_000) -> None:
        self.admission = Admission(lambda partition, command: 0, AdmissionOptions(held_max=held_max))
        self.processor = FakeProcessor()
        self.admitted: list[str] = []

    def offer(self, name: str, service="flood", flow=None, kind=HandlerType.SERVICE, count=1) -> None:
        command = Invoke(id=name.encode(), target=Target(service, "run", None, kind), input=b"", flow=flow)
        for _ in range(count):
            if self.admission.try_admit(self.processor, command):
                self.admitted.append(name)
            else:
                self.admission.hold(self.processor, command, lambda: self.admitted.append(name))

    async def commit(self) -> None:
        self.processor.applied_index += 1
        await asyncio.sleep(0)

    async def drain(self) -> None:
        while self.admission.held:
            await self.commit()


async def test_other_services_priorities_and_fairness_keys_do_not_wait_behind_a_flood() -> None:
    bench = Bench()
    bench.offer("flood", count=4 * BUDGET_MAX)
    assert len(bench.admitted) == BUDGET_MAX
    bench.offer("other", "other")
    bench.offer("urgent", flow=Flow(priority=1))
    bench.offer("tenant", flow=Flow(key="small"))
    await asyncio.sleep(0)
    assert {"other", "urgent", "tenant"} <= set(bench.admitted)
    assert len(bench.admitted) <= 2 * BUDGET_MAX
    await bench.drain()
    assert len(bench.admitted) == 4 * BUDGET_MAX + 3


async def test_held_calls_of_an_object_stay_in_order_whatever_their_priority() -> None:
    bench = Bench()
    bench.offer("flood", count=BUDGET_MAX)
    bench.offer("first", "object", Flow(priority=5), HandlerType.EXCLUSIVE)
    bench.offer("second", "object", Flow(priority=1), HandlerType.EXCLUSIVE)
    await asyncio.sleep(0)
    assert bench.admitted[BUDGET_MAX:] == ["first", "second"]


async def test_too_many_held_requests_refuse_only_new_work_of_that_service() -> None:
    bench = Bench(held_max=5)
    bench.offer("flood", count=BUDGET_MAX + 5)
    with pytest.raises(Overloaded, match="flood"):
        bench.offer("flood")
    bench.offer("known")
    bench.offer("other", "other")
    bench.offer("tenant", flow=Flow(key="small"))
    assert [(service, each.count) for service, each in bench.admission.overloaded()] == [("flood", 1)]


async def test_the_budget_shrinks_while_the_node_is_busy_and_recovers(monkeypatch) -> None:
    clock = SimpleNamespace(now=0.0, thread_time=lambda: clock.now)
    monkeypatch.setattr(module, "time", clock)
    bench = Bench(held_max=100_000)
    bench.offer("flood", count=20_000)
    for seconds, budget in ((0.1, BUDGET_MIN), (0.001, BUDGET_MAX)):
        for _ in range(40):
            bench.admitted.clear()
            clock.now += seconds
            await bench.commit()
        assert len(bench.admitted) == budget
    await bench.drain()


async def test_the_next_batch_waits_for_the_log_but_not_for_ever(monkeypatch) -> None:
    monkeypatch.setattr(module, "LOG_WAIT_SECONDS_MAX", 3_600)
    bench = Bench()
    bench.offer("flood", count=5 * BUDGET_MAX)
    await asyncio.sleep(0.02)
    first = len(bench.admitted)
    assert BUDGET_MAX < first <= 2 * BUDGET_MAX
    await bench.commit()
    await until(lambda: len(bench.admitted) > first)
    assert bench.admission.held
    monkeypatch.setattr(module, "LOG_WAIT_SECONDS_MAX", 0.001)
    await until(lambda: not bench.admission.held)


async def test_a_namespace_gets_half_of_the_budget_however_many_services_the_other_floods() -> None:
    bench = Bench()
    for number in range(100):
        bench.offer("flood", qualify("staging", f"s{number}"), count=10)
    bench.offer("quiet", "shop", count=50)
    await bench.drain()
    assert bench.admitted[BUDGET_MAX : BUDGET_MAX + 100] == ["flood", "quiet"] * 50
    assert len(bench.admitted) == 1_050


@pytest.mark.parametrize(("namespace", "batch"), [("", BUDGET_MAX), ("staging", BUDGET_MAX // 2)])
async def test_batches_are_shorter_while_namespaces_compete(namespace: str, batch: int, monkeypatch) -> None:
    clock = SimpleNamespace(thread_time=itertools.count(0, 0.02).__next__)
    monkeypatch.setattr("holdfast_cluster.core.routing.admission.time", clock)
    bench = Bench()
    bench.offer("flood", count=4 * BUDGET_MAX)
    bench.offer("quiet", qualify(namespace, "shop"))
    await asyncio.sleep(0)
    assert len(bench.admitted) == BUDGET_MAX + batch
    await bench.drain()
