"""Slots are shared by namespace first, and a quota caps a namespace."""

from __future__ import annotations

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.invoker.queue.slots import Slots
from holdfast_partition_processor.model.operations.namespace import Namespace, Quotas
from holdfast_proto.names.namespaces import qualify

FLOOD = [qualify("staging", f"s{number}") for number in range(20)]


def slots_with(**records: Namespace) -> Slots:
    catalog = Catalog.of((), namespaces=records)
    slots = Slots(100, lambda: catalog)
    assert slots.is_available(qualify("other", "s"))
    return slots


def fill(slots: Slots, waiting: list[str]) -> list[str]:
    started = []
    while slots.is_available(service := slots.next_of(waiting)):
        slots.take(service)
        started.append(service)
    return started


def test_a_namespace_with_one_service_gets_as_many_slots_as_one_with_twenty() -> None:
    started = fill(slots_with(), [*FLOOD, "shop"])
    assert (len(started), started.count("shop")) == (100, 50)
    assert {started.count(each) for each in FLOOD} == {2, 3}


def test_a_namespace_gets_its_share_while_another_holds_all_slots_and_the_total_then_returns_to_the_limit() -> None:
    slots = slots_with()
    flood = fill(slots, FLOOD)
    assert fill(slots, [*FLOOD, "shop"]) == ["shop"] * 50
    for service in flood[:51]:
        slots.release(service)
    assert len(fill(slots, [*FLOOD, "shop"])) == 1
    assert slots.by_namespace == {"staging": 50, "": 50}


def test_a_namespace_at_its_quota_holds_up_no_other_and_only_its_own_attempts_are_preempted() -> None:
    slots = slots_with(staging=Namespace(Quotas(running=3)))
    assert len(fill(slots, FLOOD)) == 3
    assert slots.crowded([*FLOOD, "shop"]) == {"staging"}
    assert fill(slots, [*FLOOD, "shop"]) == ["shop"] * 97


def test_a_namespace_that_is_being_deleted_starts_nothing() -> None:
    assert fill(slots_with(staging=Namespace(deletion="job_1")), FLOOD) == []
