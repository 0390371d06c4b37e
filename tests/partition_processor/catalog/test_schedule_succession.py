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

EMPTY = Catalog.of(())


def manifest(*names: str, cron: str = "0 7 * * *", **options):
    schedules = [ep.Schedule(name=name, handler="run", cron=cron, **options) for name in names]
    handler = ep.HandlerManifest(name="run", type=ep.WORKFLOW_RUN)
    service = ep.ServiceManifest(name="bill", type=ep.WORKFLOW, handlers=[handler], schedules=schedules)
    return validate(ep.DiscoverResponse(min_protocol_version=6, max_protocol_version=6, services=[service]))


def stored(found) -> Catalog:
    """Return a catalog that holds the manifest unchecked, as an earlier release stored it."""
    deployment = Deployment(
        id="dp_1",
        address="app:1",
        created_at_ms=0,
        sdk="sdk",
        min_protocol_version=6,
        max_protocol_version=6,
        services=found.services,
    )
    return Catalog.of([deployment])


def register_first(found):
    return plan_registration(EMPTY, found, address="app:1", id="dp_1", now_ms=0)


def register_next(catalog, found, *, address="app:2"):
    """Plan a second deployment, by default at another address than the first."""
    return plan_registration(catalog, found, address=address, id="dp_2", now_ms=0)


def keys(planned) -> list[str]:
    return [spec.target.key for spec in planned.deployment.services[0].schedules]


def test_only_a_single_schedule_gets_the_bare_due_time_as_its_key() -> None:
    assert keys(register_first(manifest("a"))) == ["{due}"]
    both = register_first(manifest("a", "b"))
    assert keys(both) == ["bill/a@{due}", "bill/b@{due}"]
    assert keys(register_next(Catalog.of([both.deployment]), manifest("a"))) == ["bill/a@{due}"]


def test_registered_schedules_keep_their_keys() -> None:
    catalog = stored(manifest("a", "b", key="{due}"))
    assert register_next(catalog, manifest("a", "b"), address="app:1").outcome is RegistrationOutcome.UNCHANGED
    changed = manifest("a", "b", "c")
    assert keys(register_next(catalog, changed)) == ["{due}", "{due}", "bill/c@{due}"]
    assert keys(register_next(catalog, manifest("a", cron="0 8 * * *"))) == ["{due}"]
    moved = plan_move(catalog, moved=catalog.deployments["dp_1"], manifest=manifest("a", "b"), address="app:2")
    assert keys(moved) == ["{due}", "{due}"]
    assert keys(register_next(catalog, manifest("a", key="a-{due}"))) == ["a-{due}"]


def test_a_replaced_schedule_of_an_operator_keeps_its_key() -> None:
    def spec(**options):
        given = ep.Schedule(name="ada", handler="run", cron="@daily", **options)
        return read_schedule(given, service="bill", type=HandlerType.WORKFLOW_RUN, in_code=False)

    assert replace_schedule(previous=None, spec=spec()).target.key == "ada@{due}"
    assert replace_schedule(previous=spec(key="{due}"), spec=spec()).target.key == "{due}"


@pytest.mark.parametrize("options", [{"cron": "0 0 */45 * *"}, {"time_zone": "EST"}, {"cron": "0 0 * * SUN-7"}])
def test_a_misleading_schedule_is_accepted_only_if_it_is_already_registered(options) -> None:
    found = manifest("a", **options)
    planned = register_next(stored(found), found)
    assert planned.deployment.services == found.services
    assert any("'bill/a' runs as before, but" in note for note in planned.notes)
    for catalog in (EMPTY, stored(manifest("a"))):
        with pytest.raises(IncompatibleDeployment, match="schedule 'bill/a'"):
            register_next(catalog, found)


def test_schedules_with_the_same_key_and_due_times_are_refused_unless_they_are_registered() -> None:
    found = manifest("a", "b", key="bill-{due}")
    with pytest.raises(IncompatibleDeployment, match="a key of its own"):
        register_first(found)
    assert any("a key of its own" in note for note in register_next(stored(found), found).notes)
