"""A registration preserves the keys and the misleading recurrences of schedules that are already registered."""

from __future__ import annotations

import pytest

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.registration import (
    IncompatibleDeployment,
    RegistrationOutcome,
    plan_move,
    plan_registration,
)
from holdfast_partition_processor.catalog.schedule_options import read_schedule, replace_schedule
from holdfast_partition_processor.endpoints.discovery import validate
from holdfast_partition_processor.model.command import Deployment, HandlerType
from holdfast_proto import endpoint_pb2 as ep


def manifest(*names: str, cron: str = "0 7 * * *", **options):
    schedules = [ep.Schedule(name=name, handler="run", cron=cron, **options) for name in names]
    handler = ep.HandlerManifest(name="run", type=ep.WORKFLOW_RUN)
    service = ep.ServiceManifest(name="bill", type=ep.WORKFLOW, handlers=[handler], schedules=schedules)
    return validate(ep.DiscoverResponse(min_protocol_version=6, max_protocol_version=6, services=[service]))


def stored(found) -> Catalog:
    """Return a catalog that holds the manifest unchecked, as an earlier release stored it."""
    return Catalog.of([Deployment("dp_1", "app:1", 0, "sdk", 6, 6, found.services)])


def keys(planned) -> list[str]:
    return [spec.target.key for spec in planned.deployment.services[0].schedules]


def test_only_a_single_schedule_gets_the_bare_due_time_as_its_key() -> None:
    assert keys(plan_registration(Catalog.of(()), manifest("a"), "app:1", "dp_1", 0)) == ["{due}"]
    both = plan_registration(Catalog.of(()), manifest("a", "b"), "app:1", "dp_1", 0)
    assert keys(both) == ["bill/a@{due}", "bill/b@{due}"]
    assert keys(plan_registration(Catalog.of([both.deployment]), manifest("a"), "app:2", "dp_2", 0)) == ["bill/a@{due}"]


def test_registered_schedules_keep_their_keys() -> None:
    catalog = stored(manifest("a", "b", key="{due}"))
    assert plan_registration(catalog, manifest("a", "b"), "app:1", "dp_2", 0).outcome is RegistrationOutcome.UNCHANGED
    changed = manifest("a", "b", "c")
    assert keys(plan_registration(catalog, changed, "app:2", "dp_2", 0)) == ["{due}", "{due}", "bill/c@{due}"]
    assert keys(plan_registration(catalog, manifest("a", cron="0 8 * * *"), "app:2", "dp_2", 0)) == ["{due}"]
    assert keys(plan_move(catalog, catalog.deployments["dp_1"], manifest("a", "b"), "app:2")) == ["{due}", "{due}"]
    assert keys(plan_registration(catalog, manifest("a", key="a-{due}"), "app:2", "dp_2", 0)) == ["a-{due}"]


def test_a_replaced_schedule_of_an_operator_keeps_its_key() -> None:
    def spec(**options):
        given = ep.Schedule(name="ada", handler="run", cron="@daily", **options)
        return read_schedule(given, "bill", HandlerType.WORKFLOW_RUN, in_code=False)

    assert replace_schedule(None, spec()).target.key == "ada@{due}"
    assert replace_schedule(spec(key="{due}"), spec()).target.key == "{due}"


@pytest.mark.parametrize("options", [{"cron": "0 0 */45 * *"}, {"time_zone": "EST"}, {"cron": "0 0 * * SUN-7"}])
def test_a_misleading_schedule_is_accepted_only_if_it_is_already_registered(options) -> None:
    found = manifest("a", **options)
    planned = plan_registration(stored(found), found, "app:2", "dp_2", 0)
    assert planned.deployment.services == found.services
    assert any("'bill/a' runs as before, but" in note for note in planned.notes)
    for catalog in (Catalog.of(()), stored(manifest("a"))):
        with pytest.raises(IncompatibleDeployment, match="schedule 'bill/a'"):
            plan_registration(catalog, found, "app:2", "dp_2", 0)


def test_schedules_with_the_same_key_and_due_times_are_refused_unless_they_are_registered() -> None:
    found = manifest("a", "b", key="bill-{due}")
    with pytest.raises(IncompatibleDeployment, match="a key of its own"):
        plan_registration(Catalog.of(()), found, "app:1", "dp_1", 0)
    assert any("a key of its own" in note for note in plan_registration(stored(found), found, "app:2", "dp_2", 0).notes)
