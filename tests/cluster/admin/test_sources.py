"""The cluster knows which sources make no progress, also when their processes have hung or died."""

from __future__ import annotations

import pytest

from holdfast_cluster.admin.sources import registry as sources
from holdfast_cluster.admin.sources.registry import SILENT_MS, SourceRegistry
from holdfast_cluster.core.routing.admin_error import NotFound, Refused
from holdfast_proto import admin_pb2 as pb

SHOP = "sqlite:///shop.db"
State = pb.SourceState


def registry_of(node, *subscriptions):
    return SourceRegistry(node.processors, lambda: subscriptions, lambda: node.now_ms)


async def report(registry, process="a", name=SHOP, **fields):
    await registry.report(pb.ReportSourcesRequest(process=process, sources=[pb.SourceReport(name=name, **fields)]))


def statuses(registry):
    return [state.status for state in registry.states()]


async def test_a_problem_is_shown_from_its_first_report_until_it_ends(node):
    registry, began_ms = registry_of(node), node.now_ms
    await report(registry, problem="connection refused")
    node.now_ms += 5_000
    await report(registry, problem="wrong password")
    await report(registry, "b")
    [state] = registry.states()
    assert (state.status, state.problem, state.since_ms) == (State.BLOCKED, "wrong password", began_ms)
    await report(registry)
    assert statuses(registry) == [State.READING]


async def test_a_dead_process_is_also_missed_by_the_next_leader_until_it_is_forgotten(node):
    registry = registry_of(node)
    await report(registry, "host-1")
    with pytest.raises(Refused, match="host-1"):
        await registry.forget(SHOP)
    node.now_ms += SILENT_MS + 1
    [state] = registry.states()
    assert state.status == State.SILENT
    assert "host-1" in state.problem

    successor = registry_of(node)
    assert statuses(successor) == [State.AWAITED]
    node.now_ms += SILENT_MS + 1
    await successor.forget(SHOP, dry_run=True)
    assert statuses(successor) == [State.SILENT]
    await successor.forget(SHOP)
    assert successor.states() == []
    with pytest.raises(NotFound):
        await successor.forget(SHOP)


async def test_a_node_that_leads_again_does_not_judge_by_old_reports(node):
    registry = registry_of(node)
    await report(registry)
    node.partitions[0].is_leading = False
    node.now_ms += 10 * SILENT_MS
    assert registry.states() == []
    node.partitions[0].is_leading, node.partitions[0].term = True, 3
    assert statuses(registry) == [State.AWAITED]


async def test_a_standby_does_not_hide_a_reader_that_hangs(node):
    registry = registry_of(node)
    await report(registry, "reader")
    node.now_ms += SILENT_MS + 1
    await report(registry, "spare", standby=True)
    assert statuses(registry) == [State.SILENT]
    await report(registry, "spare")
    assert statuses(registry) == [State.READING]


async def test_a_source_is_removed_when_its_last_process_stops_on_purpose(node):
    registry = registry_of(node)
    await report(registry, "a")
    await report(registry, "b")
    await registry.report(pb.ReportSourcesRequest(process="a", stopped=[SHOP]))
    assert statuses(registry) == [State.READING]
    await registry.report(pb.ReportSourcesRequest(process="b", stopped=[SHOP]))
    assert registry.states() == []


async def test_a_stored_subscription_that_no_process_reads_is_silent(node):
    registry = registry_of(node, pb.KafkaSubscription(id="sub_1", source="kafka://main/orders", sink="service://a/b"))
    [state] = registry.states()
    node.now_ms += SILENT_MS + 1
    assert statuses(registry) == [State.SILENT]
    with pytest.raises(Refused, match="delete the subscription"):
        await registry.forget(state.name)
    await report(registry, name="kafka://main/orders (group.id sub_1)")
    assert statuses(registry) == [State.READING]
    assert node.partitions[0].applied_index == 0


async def test_the_number_of_sources_is_limited(node, monkeypatch):
    monkeypatch.setattr(sources, "SOURCES_MAX", 1)
    registry = registry_of(node)
    await report(registry)
    with pytest.raises(Refused, match="at most 1 "):
        await report(registry, name="another")
    await report(registry)
    assert node.partitions[0].applied_index == 1


async def test_the_lag_is_the_sum_over_the_readers_and_unknown_if_one_does_not_know_it(node):
    registry = registry_of(node)
    await report(registry, "a", lag=5)
    await report(registry, "b", lag=0)
    await report(registry, "c", lag=2)
    await report(registry, "standby", standby=True)
    assert registry.states()[0].lag == 7
    await report(registry, "b")
    assert not registry.states()[0].HasField("lag")
