"""Failing handlers, stuck queues and crashing releases are judged on the sum of the nodes' reports."""

from __future__ import annotations

import random
from collections import Counter

from msgspec.structs import replace

from holdfast_cluster.core.metrics.history import History
from holdfast_cluster.core.troubles.activity import (
    Activity,
    ActivityMeter,
    Queued,
    health_in,
    paused_in,
    troubles_in,
    with_failing_handlers,
)
from holdfast_cluster.core.troubles.handler_health import HandlerHealth
from holdfast_cluster.core.troubles.kinds import describe, severity_name
from holdfast_cluster.core.troubles.outcomes import HandlerOutcomes, Outcomes, Slot
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.grpc.workers import WorkerPool
from holdfast_partition_processor.model.action import InvocationTimed
from holdfast_partition_processor.model.command import (
    Deployment,
    Failure,
    HandlerType,
    OperatorChoice,
    Target,
    VersionUse,
)
from holdfast_partition_processor.model.telemetry.counts import AttemptCounts
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.sessions.session import Limits
from holdfast_proto.system.wall_clock import wall_clock_ms
from tests.cluster.admin.conftest import service
from tests.partition_processor.endpoints.played_workers import connect

NOW_MS = 10**12
PLACE, REFUND = ("orders", "place"), ("orders", "refund")


def version(number: int) -> Deployment:
    return Deployment(
        id=f"dp_{number}",
        address=f"worker://v{number}",
        services=(service("orders"),),
        created_at_ms=number,
        sdk="test",
        min_protocol_version=6,
        max_protocol_version=6,
        revisions=(number,),
    )


CATALOG = Catalog.of([version(1), version(2)])


def judged(*reports: Activity, now_ms: int = NOW_MS) -> list[pb.Trouble]:
    return troubles_in(reports, CATALOG, now_ms=now_ms, stuck_after_ms=30_000)


class Nodes:
    def __init__(self) -> None:
        self.now_ms = NOW_MS
        self._nodes = [(Outcomes(), Counter[tuple[str, str]]()) for _ in range(3)]

    def end(self, node: int, outcome: str) -> None:
        outcomes, totals = self._nodes[node]
        totals[PLACE] += 1
        if outcome != "succeeded":
            target = Target(*PLACE, None, HandlerType.SERVICE)
            outcomes.count_failure(InvocationTimed(target, 1, True, Failure(500, outcome), outcome == "superseded"))

    def after(self, seconds: float) -> list[tuple[int, int]]:
        self.now_ms += int(seconds * 1_000)
        reports = [Activity(outcomes=each.sample(totals.copy(), self.now_ms)) for each, totals in self._nodes]
        return [(each.invocations, each.ended_invocations) for each in judged(*reports, now_ms=self.now_ms)]


def test_a_rarely_called_handler_is_judged_on_the_failures_of_all_nodes() -> None:
    nodes = Nodes()
    for number in range(10):
        assert nodes.after(120) == []
        nodes.end(number % 3, "failed")
    assert nodes.after(1) == [(10, 10)]
    assert nodes.after(3_601) == []


def test_a_long_healthy_past_does_not_hide_failures_and_a_former_leader_does_not_prolong_them() -> None:
    nodes = Nodes()
    for node, outcome, is_reported in ((0, "succeeded", False), (0, "failed", True), (1, "succeeded", False)):
        for _ in range(600 if node == 0 and outcome == "succeeded" else 20):
            for _ in range(10):
                nodes.end(node, outcome)
            found = nodes.after(1)
        assert bool(found) is is_reported


def test_a_declined_card_now_and_then_is_no_trouble() -> None:
    nodes, chance = Nodes(), random.Random(1)
    for _ in range(1_000):
        nodes.end(chance.randrange(3), "failed" if chance.random() < 0.1 else "succeeded")
        assert nodes.after(chance.choice([0.1, 2, 60])) == []


def test_superseded_calls_neither_raise_nor_hide_a_trouble() -> None:
    for outcome, expected in (("succeeded", []), ("failed", [(10, 10)])):
        nodes = Nodes()
        for number in range(100):
            nodes.end(0, "superseded" if number % 10 else outcome)
        assert nodes.after(1) == expected


def test_a_queue_is_stuck_only_if_it_moves_on_no_node() -> None:
    old, recent = NOW_MS - 31_000, NOW_MS - 1_000
    waiting = Activity(queues=[Queued(*PLACE, 100, NOW_MS - 600_000, "full")], running={PLACE}, ended_ms={PLACE: old})
    [stuck] = judged(waiting, Activity(queues=[Queued(*PLACE, 99, recent, "full")], ended_ms={REFUND: recent}))
    assert (stuck.kind, stuck.invocations, stuck.since_ms) == (pb.Trouble.QUEUE_STUCK, 199, old)
    assert judged(waiting, Activity(ended_ms={PLACE: recent})) == []
    assert judged(Activity(queues=[Queued(*PLACE, 5, recent, "full")], running={PLACE})) == []


def test_a_handler_that_waits_for_its_turn_at_a_busy_app_is_not_stuck() -> None:
    waiting = Activity(queues=[Queued(*REFUND, 1, NOW_MS - 600_000, "full")])
    assert judged(waiting, Activity(running={PLACE}, ended_ms={PLACE: NOW_MS})) == []
    assert judged(waiting, Activity(running={PLACE}, ended_ms={("other", "work"): NOW_MS})) != []


def test_a_release_is_crashing_after_three_separate_crashes_while_it_is_in_use() -> None:
    def seen(deployment_id: str, *ages_ms: int) -> list[Activity]:
        return [Activity(crashes={deployment_id: [NOW_MS - age]}) for age in ages_ms]

    [crashing] = judged(*seen("dp_2", 0, 10_000, 200_000))
    assert (crashing.kind, crashing.previous_version) == (pb.Trouble.RELEASE_CRASHING, "v1")
    assert judged(*seen("dp_2", 0, 10, 20)) == judged(*seen("dp_2", 0, 10_000, 500_000)) == []
    assert judged(*seen("dp_1", 0, 10_000, 20_000)) == judged(*seen("dp_removed", 0, 10_000, 20_000)) == []


def is_crashing(ages_seconds: list[int], *others: Deployment) -> bool:
    """Judge version 2, which has no worker at present."""
    catalog = Catalog.of([replace(version(2), use=VersionUse(vacant_since_ms=NOW_MS)), *others])
    report = Activity(crashes={"dp_2": [NOW_MS - 1_000 * age for age in ages_seconds]})
    return bool(troubles_in([report], catalog, now_ms=NOW_MS, stuck_after_ms=30_000))


def test_a_release_is_crashing_between_its_restarts_until_it_is_replaced_or_quiet() -> None:
    assert is_crashing([15, 10, 5], version(1))
    assert is_crashing([930, 620, 310], version(1))
    assert not is_crashing([450, 440, 430], version(1))
    assert not is_crashing([15, 10, 5], version(1), version(3))
    assert not is_crashing([15, 10, 5], replace(version(1), use=VersionUse(choice=OperatorChoice.ROLLBACK)))


VACANT = Catalog.of([version(1), replace(version(2), use=VersionUse(vacant_since_ms=NOW_MS))])


def test_a_crashing_release_ends_when_it_is_undone() -> None:
    def lasts(catalog: Catalog, *reports: Activity) -> bool:
        crashed = Activity(crashes={"dp_2": [NOW_MS - 30_000, NOW_MS - 20_000, NOW_MS - 10_000]})
        return bool(troubles_in([crashed, *reports], catalog, now_ms=NOW_MS, stuck_after_ms=30_000))

    before, during = NOW_MS - 40_000, NOW_MS - 25_000
    stopped, rolled_out = Activity(goodbye_ms={"worker://v2": during}), Activity(joined_ms={"worker://v1": during})
    for undo in (stopped, rolled_out):
        assert not lasts(VACANT, undo)
        assert lasts(CATALOG, undo), "it still has workers"
        assert lasts(Catalog.of([VACANT.deployments["dp_2"]]), undo), "no version takes over"
        assert lasts(VACANT, undo, Activity(returned_ms={"dp_2": during + 1})), "it was restarted after that"
    assert lasts(VACANT, Activity(goodbye_ms={"worker://v2": before, "worker://v1": during}))
    assert lasts(VACANT, rolled_out, Activity(joined_ms={"worker://v1": before})), "only a node has restarted"


async def test_the_meter_reports_the_starts_stops_and_returns_of_workers() -> None:
    pool, attempts, began_ms = WorkerPool("v2", "node-1", Limits()), AttemptCounts(), wall_clock_ms()
    meter = ActivityMeter(
        history=History(),
        outcomes=Outcomes(),
        attempts=attempts,
        processors={},
        invokers={},
        stalled={},
        pools={"v2": pool},
    )
    crashing, _ = connect(pool, "crashing")
    stopping, worker = connect(pool, "stopping")
    crashing.end("its connection was lost")
    attempts.count_crash("dp_2", NOW_MS)
    for now_ms, catalog in enumerate((CATALOG, VACANT, CATALOG, CATALOG, VACANT)):
        meter.catalog_changed(catalog, now_ms)
    report = meter.read(NOW_MS)
    assert (report.returned_ms, report.goodbye_ms) == ({"dp_2": 2}, {})
    assert report.joined_ms["v2"] >= began_ms

    worker.receive(stopping.take())
    worker.send_drain(stays=True)
    stopping.receive(worker.take())
    assert meter.read(NOW_MS).goodbye_ms["v2"] >= began_ms
    pool.close("the test is over")


def test_declines_before_an_incident_do_not_move_its_start() -> None:
    slots = [Slot(NOW_MS - 600_000, 1, 1), Slot(NOW_MS - 300_000, 4, 0), Slot(NOW_MS - 5_000, 6, 6), Slot(NOW_MS, 6, 6)]
    [failing] = judged(Activity(outcomes=[HandlerOutcomes(*PLACE, slots)]))
    assert failing.since_ms == NOW_MS - 5_000


def test_a_node_whose_disk_hangs_takes_the_paused_services_from_another() -> None:
    reports = {"n1": Activity(paused_ms={"resumed": 1}), "old": Activity(), "n3": Activity(paused_ms={"paused": 2})}
    for hung, expected in (([], "resumed"), (["n1"], "paused"), (["n1", "n3"], "resumed")):
        troubles = [pb.Trouble(kind=pb.Trouble.DISK_HUNG, subject=name) for name in hung]
        assert [each.service for each in paused_in(reports, troubles)] == [expected]


def failed(*ages_seconds: int, on: str = "dp_2") -> HandlerHealth:
    times = [NOW_MS - 1_000 * age for age in ages_seconds]
    return HandlerHealth(failures_ms=times, failing_since_ms=times[0], failed_ms=times[-1], failed_on=on, retrying=1)


def succeeded(age_seconds: int, on: str) -> HandlerHealth:
    return HandlerHealth(answered_ms=NOW_MS - 1_000 * age_seconds, completed_ms={on: NOW_MS - 1_000 * age_seconds})


def failing_on(*nodes: HandlerHealth) -> list[pb.Trouble]:
    handlers = health_in([Activity(handlers={PLACE: each}) for each in nodes], len(nodes))
    return [describe(each) for each in with_failing_handlers([], handlers, CATALOG, NOW_MS)]


def test_every_attempt_fails_only_if_none_succeeds_on_any_node() -> None:
    [trouble] = failing_on(failed(9, 5), failed(8, 4), failed(7), succeeded(10, "dp_2"))
    assert (severity_name(trouble), trouble.invocations, trouble.since_ms) == ("error", 3, NOW_MS - 9_000)
    assert failing_on(failed(9, 7, 5, 3, 1), succeeded(2, "dp_2")) == []
    assert failing_on(failed(9, 9, 9), failed(9, 9, 9)) == [], "one worker was lost"


def test_the_remedy_is_a_rollback_only_for_a_release_in_use_that_has_never_worked() -> None:
    for failed_on, worked_on, expected in (("dp_2", "dp_1", True), ("dp_2", "dp_2", False), ("dp_1", "dp_2", False)):
        [trouble] = failing_on(failed(9, 7, 5, 3, 1, on=failed_on), succeeded(60, worked_on))
        assert ("`holdfast workers rollback v1`" in trouble.remedy) is expected


def test_bad_requests_are_a_note_and_hide_no_other_failures() -> None:
    for ended, failures, bad, severity in ((12, 12, 12, "note"), (13, 13, 12, "note"), (60, 60, 45, "error")):
        [trouble] = judged(Activity(outcomes=[HandlerOutcomes(*PLACE, [Slot(NOW_MS, ended, failures, bad)])]))
        assert severity_name(describe(trouble)) == severity


def test_no_rollback_is_advised_to_a_version_that_fails_too() -> None:
    for failures, worked_on, expected in ((1, "dp_0", ""), (5, "dp_1", ""), (1, "dp_1", "v1")):
        previous = HandlerHealth(failures_on={"dp_1": (NOW_MS - 20_000,) * failures})
        [trouble] = failing_on(failed(9, 7, 5, 3, 1), previous, succeeded(60, worked_on))
        assert trouble.previous_version == expected


def test_a_rollback_passes_over_a_version_that_has_never_completed_a_call() -> None:
    stopped = [replace(version(number), use=VersionUse(vacant_since_ms=9)) for number in (4, 5)]
    for fifth, completed_ms, expected in ((stopped[1], 4, "v4"), (version(5), 6, "v4"), (version(5), 4, "v5")):
        health = replace(failed(9, 7, 5, 3, 1, on="dp_6"), completed_ms={"dp_4": completed_ms})
        [trouble] = with_failing_handlers([], {PLACE: health}, Catalog.of([stopped[0], fifth, version(6)]), NOW_MS)
        assert trouble.previous_version == expected


def test_the_remedy_still_holds_when_the_attempts_are_used_up() -> None:
    [trouble] = failing_on(failed(9, 7, 5, 3, 1))
    assert "--status backing_off --status paused" in trouble.remedy
    assert "--status failed" in trouble.remedy


def test_stored_failures_count_once_and_only_when_all_partitions_are_scanned() -> None:
    def always_fails(stored: HandlerHealth, partitions: int) -> bool:
        report = Activity(handlers={PLACE: failed(9, 5, 1)}, stored={0: {PLACE: stored}})
        return health_in([report], partitions)[PLACE].always_fails

    assert always_fails(failed(9, 7, 5, 3, 1), 1)
    assert not always_fails(failed(9, 7, 5, 3, 1), 2)
    assert not always_fails(failed(9, 5, 1), 1)


def test_a_crashing_release_is_a_warning_while_it_is_vacant_and_its_stand_in_works() -> None:
    crashed = Activity(crashes={"dp_2": [NOW_MS - 30_000, NOW_MS - 20_000, NOW_MS - 10_000]})
    for catalog, age_seconds, severity in ((VACANT, 5, "warning"), (VACANT, 15, "error"), (CATALOG, 5, "error")):
        served = Activity(handlers={PLACE: succeeded(age_seconds, "dp_1")})
        [trouble] = troubles_in([crashed, served], catalog, now_ms=NOW_MS, stuck_after_ms=30_000)
        assert severity_name(describe(trouble)) == severity
