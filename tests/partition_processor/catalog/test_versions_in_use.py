"""Which version gets new invocations, when versions lose their workers, and when they are removed."""

from __future__ import annotations

import json
from collections import Counter
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.newer_fields import TYPES_METADATA, lost_by, newer_fields
from holdfast_partition_processor.catalog.presence import Presence
from holdfast_partition_processor.catalog.registration import (
    IncompatibleDeployment,
    _is_same,
    number_revisions_of_return,
)
from holdfast_partition_processor.catalog.worker_versions import WorkerOffer, _service_differences, plan_version
from holdfast_partition_processor.invoker.attempt.attempt_opening import _is_foreign, handler_of
from holdfast_partition_processor.machine.deployments import schedules_of
from holdfast_partition_processor.model import command as c
from holdfast_proto.features.events import SUBSCRIPTIONS
from holdfast_proto.features.mcp_tools import PARAMETER_METADATA
from holdfast_proto.journal.framing import PROTOCOL_VERSION, MessageType, encode_frame
from holdfast_proto.protocol_pb2 import InputCommandMessage

EXCLUSIVE, ROLLBACK = c.HandlerType.EXCLUSIVE, c.OperatorChoice.ROLLBACK


def service(name="shop", handlers=("buy",), every_ms=0, start_ms=0):
    rule = c.PayloadRule()
    tick = c.ScheduleSpec(f"{name}/tick", target(service=name), b"", every_ms=every_ms, start_ms=start_ms)
    defined = tuple(c.Handler(each, EXCLUSIVE, rule, rule, c.HandlerOptions()) for each in handlers)
    return c.Service(name, c.ServiceType.VIRTUAL_OBJECT, defined, schedules=(tick,) if every_ms else ())


def target(key="a", handler="buy", service="shop"):
    return c.Target(service, handler, key, EXCLUSIVE)


def version(number, *services, address="", **use):
    services = services or (service(),)
    address, revisions = address or f"worker://{number}", (number,) * len(services)
    return c.Deployment(str(number), address, number, "sdk", 6, 6, services, revisions, use=c.VersionUse(**use))


def routed(*rows, **names):
    return Catalog.of(rows).route(target(**names), b"id").deployment.id


@pytest.mark.parametrize(
    ("rows", "in_use"),
    [
        ([version(1), version(2)], "2"),
        ([version(1), version(2), version(3, vacant_since_ms=5)], "2"),
        ([version(1, vacant_since_ms=9), version(2, vacant_since_ms=5)], "1"),
        ([version(1, vacant_since_ms=5), version(2, vacant_since_ms=5)], "2"),
        ([version(1, vacant_since_ms=5, choice=ROLLBACK), version(2)], "1"),
        ([version(1), version(2, share=0)], "1"),
        ([version(1, vacant_since_ms=5), version(2, share=0)], "2"),
        ([version(1, address="host:1"), version(2, vacant_since_ms=5)], "2"),
        ([version(1, address="host:1"), version(2, share=0)], "1"),
        ([version(1), version(2, address="host:2")], "2"),
    ],
)
def test_the_version_in_use(rows, in_use):
    assert routed(*rows) == routed(*reversed(rows)) == in_use


def test_a_ramp_gets_its_share_by_key_and_keeps_its_keys_when_it_grows():
    def keys(share, handler):
        both = service(handlers=("buy", "view"))
        catalog = Catalog.of([version(1, both), version(2, both, share=share)])
        found = {key: catalog.route(target(str(key), handler), handler.encode()) for key in range(2_000)}
        return {key for key, each in found.items() if each.deployment.id == "2"}

    assert 150 < len(keys(10, "buy")) < 250
    assert keys(10, "buy") == keys(10, "view") < keys(50, "buy")


def test_only_the_version_in_use_subscribes_to_events():
    subscribing = replace(service(), handlers=(replace(service().handlers[0], metadata=((SUBSCRIPTIONS, "paid"),)),))
    assert Catalog.of([version(1), version(2, subscribing, share=50)]).subscribers == {}
    assert Catalog.of([version(1), version(2, subscribing)]).subscribers == {"paid": [("shop", "buy")]}
    assert Catalog.of([version(1, subscribing), version(2)]).subscribers == {}


def test_calls_without_a_key_are_shared_by_their_ids():
    catalog, unkeyed = Catalog.of([version(1), version(2, share=25)]), target(None)
    counts = Counter(catalog.route(unkeyed, number.to_bytes(16)).deployment.id for number in range(2_000))
    assert 400 < counts["2"] < 600


def test_a_handler_that_only_one_version_has_runs_there():
    old, new = service(handlers=("buy", "dropped")), service(handlers=("buy", "added"))
    for key in "abcdefgh":
        assert routed(version(1, old), version(2, new, share=1), key=key, handler="added") == "2"
        assert routed(version(1, old), version(2, new, share=99), key=key, handler="dropped") == "1"
    assert routed(version(1, old), version(2, new, vacant_since_ms=5), handler="added") == "2"


@pytest.mark.parametrize(("commands", "vacant_since_ms", "runs_on"), [(1, 5, "1"), (2, 5, "2"), (1, 0, "2")])
def test_a_pinned_invocation_leaves_a_vacant_version_by_itself_only_if_it_has_recorded_nothing(
    commands, vacant_since_ms, runs_on
):
    catalog = Catalog.of([version(1, choice=ROLLBACK), version(2, vacant_since_ms=vacant_since_ms)])
    row = SimpleNamespace(id=b"id", target=target(), deployment="2", commands=commands, last_failure=None)
    assert handler_of(row, catalog).deployment.id == runs_on


def test_schedules_follow_the_version_in_use_and_end_with_a_service_that_was_rolled_back():
    def intervals(old, **use):
        new = version(2, service(every_ms=2), service("mail", every_ms=3), **use)
        return {name: spec.every_ms for name, (_, spec) in schedules_of([old, new]).items()}

    old = version(1, service(every_ms=1))
    assert intervals(old) == {"shop/tick": 2, "mail/tick": 3}
    assert intervals(old, share=50) == {"shop/tick": 1, "mail/tick": 3}
    assert intervals(old, vacant_since_ms=5) == {"shop/tick": 1}
    other_app = version(1, service(every_ms=1), service("other"))
    assert intervals(other_app, vacant_since_ms=5) == {"shop/tick": 1, "mail/tick": 3}


def test_a_version_that_returns_takes_its_former_place():
    registered = [replace(version(1), revisions=(1,)), replace(version(5), revisions=(2,))]
    returned = number_revisions_of_return(replace(version(3), id="9"), registered)
    assert routed(*registered, returned) == "5"
    assert routed(registered[0], returned) == "9"


@pytest.mark.parametrize(("start_ms", "stored_ms"), [(86_399_000, 1_000), (90_000_000, 90_000_000), (5_000, 5_000)])
def test_a_release_does_not_restart_the_interval_of_a_schedule_that_starts_now(start_ms, stored_ms):
    catalog = Catalog.of([version(1, service(every_ms=172_800_000, start_ms=1_000))])
    manifest = SimpleNamespace(
        services=(service(every_ms=172_800_000, start_ms=start_ms),),
        sdk="",
        http=None,
        has_codec=False,
        unretried_tasks=frozenset(),
        min_protocol_version=PROTOCOL_VERSION,
        max_protocol_version=PROTOCOL_VERSION,
    )
    planned = plan_version(catalog, WorkerOffer("2", manifest), "2", 86_400_000)
    assert planned.deployment.services[0].schedules[0].start_ms == stored_ms


def test_a_worker_whose_sdk_tells_namesakes_apart_joins_the_version_of_one_that_has_merged_them():
    def offer(second, **titles):
        definitions = {name: {"title": title} for name, title in titles.items()}
        schema = {"prefixItems": [{"$ref": f"#/$defs/{name}"} for name in ("Order", second)], "$defs": definitions}
        handler = replace(service().handlers[0], input=c.PayloadRule(json_schema=json.dumps(schema)))
        protocols = {"min_protocol_version": PROTOCOL_VERSION, "max_protocol_version": PROTOCOL_VERSION}
        services = (replace(service(), handlers=(handler,)),)
        marks = {"has_codec": False, "unretried_tasks": frozenset()}
        return WorkerOffer("v1", SimpleNamespace(sdk="", http=None, services=services, **marks, **protocols))

    row = plan_version(Catalog.of([]), offer("Order", Order="Order"), "1", 1).deployment
    catalog = Catalog.of([replace(row, revisions=(1,))])
    assert plan_version(catalog, offer("Order2", Order="Order", Order2="Order"), "2", 2).deployment.id == "1"
    with pytest.raises(IncompatibleDeployment):
        plan_version(catalog, offer("Order2", Order="Order", Order2="Order2"), "2", 2)


class Fleet:
    """Polls once a second, as the leader does, and stores the changes."""

    def __init__(self, *rows):
        self.rows = {row.id: row for row in rows}
        self._presence, self._now_ms = Presence(grace_ms=8_000, remove_after_ms=300_000), 1_000

    def run(self, seconds, *served, silent_ms=None, departed=()):
        """Return the versions that were in use during these seconds, in order."""
        in_use = []
        for _ in range(seconds):
            self._now_ms += 1_000
            self._presence.observe(self.rows.values(), served, self._now_ms, silent_ms, departed)
            for id, use in self._presence.changes(self.rows, self._now_ms).items():
                self.rows[id] = replace(self.rows[id], use=use)
            in_use.append(Catalog.of(self.rows.values()).services["shop"].deployment.id)
        return list(dict.fromkeys(in_use))

    def removable(self):
        return [row.id for row in self._presence.removable(self.rows, self._now_ms)]


def test_a_straggler_takes_over_only_after_the_grace_and_gives_way_at_once():
    fleet = Fleet(version(1), version(2))
    assert fleet.run(8, "1") + fleet.run(1, "1", "2") + fleet.run(8, "1") == ["2", "2", "2"]
    assert fleet.run(1, "1") == ["1"]
    assert fleet.run(1, "1", "2") == ["2"]


def test_the_silence_of_a_frozen_canary_counts_towards_its_grace():
    fleet = Fleet(version(1), version(2))
    assert fleet.run(6, "1", "2") + fleet.run(2, "1", silent_ms={"2": 6_000}) == ["2", "2"]
    assert fleet.run(1, "1", silent_ms={"2": 6_000}) == ["1"]
    assert fleet.run(1, "1", "2") == ["2"]


def test_an_outage_of_all_workers_changes_nothing_although_the_straggler_leaves_last_and_returns_first():
    fleet = Fleet(version(1), version(2))
    assert fleet.run(2, "1") + fleet.run(600) == ["2", "2"]
    assert fleet.removable() == ["1"]
    assert fleet.run(2, "1") + fleet.run(5, "1", "2") == ["2", "2"]


def test_a_rollback_after_an_outage_takes_over():
    fleet = Fleet(version(1), version(2))
    fleet.run(60)
    assert fleet.run(4, "1") == ["2", "1"]


@pytest.mark.parametrize(
    ("rows", "served", "departed", "vacant"),
    [
        ([version(1), version(2)], "2", "1", "1"),
        ([version(1, service(), service("dropped")), version(2)], "2", "1", "1"),
        ([version(1, choice=ROLLBACK), version(2)], "1", "2", "2"),
        ([version(1), version(2, address="host:2")], "", "1", "1"),
        ([version(1), version(2)], "2", "", ""),
        ([version(1), version(2)], "12", "1", ""),
        ([version(1), version(2)], "", "1", ""),
        ([version(1), version(2)], "1", "2", ""),
        ([version(1), version(2, share=10)], "1", "2", ""),
        ([version(1), version(2, share=10)], "2", "1", ""),
    ],
)
def test_only_a_version_that_has_said_goodbye_and_is_replaced_needs_no_grace(rows, served, departed, vacant):
    fleet = Fleet(*rows)
    fleet.run(1, *served, departed=set(departed))
    assert "".join(row.id for row in fleet.rows.values() if row.has_lost_workers) == vacant


def test_a_rollback_gives_way_after_the_grace_if_another_version_has_workers_and_its_version_stays_the_newest():
    fleet = Fleet(replace(version(1, choice=ROLLBACK), revisions=(3,)), version(2))
    assert fleet.run(8, "2") + fleet.run(1, "1", "2") + fleet.run(600) == ["1", "1", "1"]
    assert fleet.rows["1"].use.choice is ROLLBACK
    assert fleet.run(5, "2") == ["1", "2"]
    assert fleet.run(1, "1", "2") == ["1"]


def with_result(*fields):
    schema = json.dumps({"title": "Quote", "properties": {name: {} for name in fields}})
    handler = replace(service().handlers[0], output=c.PayloadRule(json_schema=schema))
    return replace(service(), handlers=(handler,))


def test_a_version_that_has_added_a_field_stays_after_its_rollback_until_a_later_release():
    fleet = Fleet(version(1, with_result("price")), version(2, with_result("price", "discount")))
    fleet.run(400, "1")
    assert fleet.removable() == []
    fleet.rows["3"] = version(3, with_result("price", "discount"))
    fleet.run(1, "1", "3")
    assert fleet.removable() == ["2"]


def test_an_old_version_keeps_its_call_if_the_result_has_gained_a_field():
    old, new = version(1, with_result("price")), version(2, with_result("price", "discount"))
    assert Catalog.of([old, new]).keeps_call(old, target(None))
    assert not Catalog.of([old, new]).keeps_call(old, target("a"))


def test_only_a_replaced_version_is_removable_and_only_after_its_time():
    fleet = Fleet(version(1), version(2), version(3, service("idle")), version(4))
    fleet.run(300, "2")
    assert fleet.removable() == []
    fleet.run(1, "2")
    assert fleet.removable() == ["1", "4"]


@pytest.mark.parametrize(("choice", "share"), [(c.OperatorChoice.NONE, 100), (c.OperatorChoice.SHARE, 10)])
def test_a_ramp_ends_a_minute_after_the_old_version_is_gone_unless_an_operator_has_set_it(choice, share):
    fleet = Fleet(version(1), version(2, share=10, choice=choice))
    fleet.run(600, "1", "2")
    assert fleet.run(60, "2") == ["1", "2"]
    assert fleet.rows["2"].use.share == 10
    fleet.run(10, "2")
    assert fleet.rows["2"].use.share == share


def test_a_version_admits_workers_whose_sdk_also_reports_the_name_of_a_tools_parameter():
    def differences(*metadata):
        offered = replace(service(), handlers=(replace(service().handlers[0], metadata=metadata),))
        return list(_service_differences(service(), offered))

    assert not differences((PARAMETER_METADATA, "order"))
    assert differences(("team", "shop"))


def test_the_name_of_an_only_parameter_changes_neither_a_version_nor_an_endpoint():
    named = replace(service(), handlers=(replace(service().handlers[0], input=c.PayloadRule(parameter="order")),))
    assert not list(_service_differences(service(), named))
    assert _is_same(SimpleNamespace(services=(service(),), http=None), (named,), None)


DAY_MS = 24 * 3_600_000


def release(rows, number, at_ms, *fields, title="Order"):
    """Register a version whose handler takes these fields, or parameters if ``title`` is empty, and stop the others."""
    schema = {**({"title": title} if title else {}), "properties": {name: {"default": 0} for name in fields}}
    offered = service()
    handler = replace(offered.handlers[0], input=c.PayloadRule(json_schema=json.dumps(schema)))
    manifest = SimpleNamespace(
        sdk="holdfast-python/0",
        http=None,
        has_codec=False,
        unretried_tasks=frozenset(),
        min_protocol_version=PROTOCOL_VERSION,
        max_protocol_version=PROTOCOL_VERSION,
        services=(replace(offered, handlers=(handler,)),),
    )
    row = plan_version(Catalog.of(rows), WorkerOffer(str(number), manifest), str(number), at_ms).deployment
    return [*(stopped(each, at_ms) for each in rows), replace(row, revisions=(number,))]


def stopped(row, at_ms):
    return replace(row, use=replace(row.use, vacant_since_ms=row.use.vacant_since_ms or at_ms))


def kept(rows, now_ms):
    presence = Presence(grace_ms=1, remove_after_ms=1)
    presence.observe(rows, [each.id for each in rows if not each.has_lost_workers], now_ms - 1)
    removed = presence.removable({each.id: each for each in rows}, now_ms)
    return [each for each in rows if each not in removed]


@pytest.mark.parametrize(("days", "is_revert"), [(6, True), (8, False)])
def test_a_field_is_remembered_over_later_releases_and_for_good_if_it_was_reverted(days, is_revert):
    rows = release(release([], 1, 1, "name"), 2, DAY_MS, "name", "discount")
    rows = kept(release(rows, 3, 2 * DAY_MS, "name", "discount"), 3 * DAY_MS)
    ended_ms = (1 + days) * DAY_MS
    rows = kept(release(release(rows, 4, ended_ms, "name"), 5, 20 * DAY_MS, "name"), 21 * DAY_MS)
    assert [each.id for each in rows] == ["3", "5"]
    (field,) = Catalog.of(rows).newer_fields["5"]
    assert (field.name, field.since_ms, field.until_ms) == ("discount", DAY_MS, 0 if is_revert else ended_ms)
    assert len(kept(rows, 200 * DAY_MS)) == 1 + is_revert


@pytest.mark.parametrize(("fields", "is_retired"), [(("name",), True), (("name", "discount"), False)])
def test_whether_a_lost_field_is_retired_is_decided_by_the_release_that_loses_it(fields, is_retired):
    rows = release(release([], 1, 1, "name", "rebate"), 2, 10 * DAY_MS, *fields)
    [lost] = lost_by(release(rows[-1:], 3, 20 * DAY_MS, *fields, "note")[-1])
    assert (lost.name, lost.retired_ms) == ("rebate", 10 * DAY_MS * is_retired)
    assert len(lost_by(release(rows, 3, 200 * DAY_MS, *fields)[-1])) == (not is_retired)
    assert not lost_by(release(rows, 3, 20 * DAY_MS, *fields, "rebate")[-1])


@pytest.mark.parametrize(
    ("declaration", "varying", "is_foreign"),
    [("*order;7c01e2aa;+", (), False), ("*order;7c01e2aa;+", {("shop", "buy")}, True), ("", (), True)],
)
def test_the_previous_sdk_judges_an_older_job_by_its_declaration_if_no_version_takes_another_input(
    declaration, varying, is_foreign
):
    """Otherwise an invalid job that 0.10.0 has stored would wait for ever after a release."""
    deployment = replace(version(2, service()), sdk="holdfast-python/0.10.0", created_at_ms=2)
    row = SimpleNamespace(target=target(), by=None, created_ms=1, execute_at_ms=0)
    journal = encode_frame(MessageType.INPUT, InputCommandMessage(declaration=declaration).SerializeToString())
    assert _is_foreign(row, journal, deployment, SimpleNamespace(varying_inputs=varying)) is is_foreign


@pytest.mark.parametrize(("types", "lacked"), [('{"Card":{"number":""}}', ["Credit"]), ("", []), ("[", [])])
def test_a_version_lacks_a_class_only_if_it_has_declared_its_own(types, lacked):
    old = replace(version(1), metadata=((TYPES_METADATA, types),))
    new = replace(version(2), metadata=((TYPES_METADATA, '{"Card":{"number":""},"Credit":{"cents":""}}'),))
    assert [each.type for each in newer_fields([old, new]).get(old.id, ())] == lacked
