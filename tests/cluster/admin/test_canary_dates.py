"""When a canary's changes of inputs take effect. Delayed sends from before that time wait if they don't fit."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin.deployments.view import deployment_message
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_log.types import NotLeader
from holdfast_partition_processor.catalog.input_changes import TAKEN_OVER_METADATA, in_effect_at_ms
from holdfast_partition_processor.catalog.presence import PROMOTION_MS_MAX, Presence
from holdfast_partition_processor.catalog.worker_versions import WorkerOffer
from holdfast_partition_processor.invoker.attempt.attempt_opening import _has_foreign_input
from holdfast_partition_processor.model.command import Command, Deployment, PayloadRule, ServiceType, SetVersionUse
from holdfast_proto.features.workers import FULL_SHARE, address_of_version
from tests.cluster.admin.conftest import FakeManifest, MemoryNode, service

HOUR_MS = 3_600_000


async def start(node: MemoryNode, version: str, share: int = FULL_SHARE, **types: str) -> int:
    """Start a worker whose handlers take integers, or the given types. Return the time."""
    mails = service("mails", ServiceType.SERVICE, "remind", "greet")
    rules = {each.name: json.dumps({"type": types.get(each.name, "integer")}) for each in mails.handlers}
    handlers = tuple(replace(each, input=PayloadRule(json_schema=rules[each.name])) for each in mails.handlers)
    offer = WorkerOffer(version, FakeManifest((replace(mails, handlers=handlers),)), share, source="abc")
    now_ms = an_hour_later(node)
    await node.deployment_admin.register_version(offer)
    return now_ms


async def ramp(node: MemoryNode, version: str, share: int = FULL_SHARE) -> int:
    now_ms = an_hour_later(node)
    await node.deployment_admin.ramp(version, share)
    return now_ms


async def only_served(node: MemoryNode, *versions: str) -> int:
    """Let the keeper store its conclusions after an hour in which only these versions had workers."""
    presence = Presence(grace_ms=1, remove_after_ms=2 * PROMOTION_MS_MAX)
    presence.observe(node.catalog.deployments.values(), versions, node.now_ms)
    now_ms = an_hour_later(node)
    await node.deployment_admin.update_uses(lambda catalog: presence.changes(catalog.deployments, now_ms))
    return now_ms


def an_hour_later(node: MemoryNode) -> int:
    node.now_ms += HOUR_MS
    return node.now_ms


def row(node: MemoryNode, version: str) -> Deployment:
    found = node.catalog.by_address(address_of_version(version))
    assert found is not None
    return found


def date(node: MemoryNode, version: str, handler: str = "remind") -> int:
    return in_effect_at_ms(row(node, version), "mails", handler)


@pytest.fixture
async def canary(node: MemoryNode) -> Deployment:
    """v1 is in use and has changed ``greet``. The canary v2 changes ``remind``."""
    await start(node, "v0")
    await start(node, "v1", greet="string")
    await start(node, "v2", 10, greet="string", remind="string")
    return row(node, "v2")


async def by_command(node: MemoryNode) -> int:
    return await ramp(node, "v2")


async def by_worker(node: MemoryNode) -> int:
    return await start(node, "v2", greet="string", remind="string")


async def automatically(node: MemoryNode) -> int:
    await only_served(node, "v2")
    return await only_served(node, "v2")


async def by_rollback(node: MemoryNode) -> int:
    now_ms = an_hour_later(node)
    await node.deployment_admin.roll_back("v2")
    return now_ms


@pytest.mark.parametrize("promote", [by_command, by_worker, automatically, by_rollback])
async def test_a_promotion_dates_the_own_changes_and_nothing_else(
    node: MemoryNode, canary: Deployment, promote: Callable[[MemoryNode], Awaitable[int]]
) -> None:
    promoted_ms = await promote(node)
    promoted = row(node, "v2")
    assert (promoted.use.share, date(node, "v2")) == (FULL_SHARE, promoted_ms)
    assert date(node, "v2", "greet") == row(node, "v1").created_at_ms
    assert replace(promoted, use=canary.use, metadata=canary.metadata) == canary
    assert {**dict(promoted.metadata), TAKEN_OVER_METADATA: ""} == {**dict(canary.metadata), TAKEN_OVER_METADATA: ""}

    await ramp(node, "v2")
    await start(node, "v3", greet="string", remind="string")
    assert date(node, "v2") == date(node, "v3") == promoted_ms


async def test_a_canary_that_does_not_take_over_keeps_its_dates(node: MemoryNode, canary: Deployment) -> None:
    await ramp(node, "v2", 50)
    await only_served(node, "v1", "v2")
    await node.deployment_admin.ramp("v2", FULL_SHARE, dry_run=True)
    await ramp(node, "v2", 0)
    await only_served(node, "v1")
    assert row(node, "v2").metadata == canary.metadata


async def test_a_canary_takes_over_without_a_promotion_if_it_alone_has_workers(
    node: MemoryNode, canary: Deployment
) -> None:
    await ramp(node, "v2", 50)
    alone_ms = await only_served(node, "v2")
    await ramp(node, "v2", 60)
    assert (row(node, "v2").use.share, date(node, "v2")) == (60, alone_ms)


async def test_a_second_canary_gets_the_date_at_which_the_first_took_over_with_the_same_change(
    node: MemoryNode, canary: Deployment
) -> None:
    await start(node, "v3", 10, greet="string", remind="string")
    first_ms = await ramp(node, "v2")
    await ramp(node, "v3")
    assert date(node, "v3") == first_ms


async def test_an_earlier_version_that_returns_as_a_canary_keeps_the_date_of_an_unchanged_handler(
    node: MemoryNode, canary: Deployment
) -> None:
    await ramp(node, "v2")
    await ramp(node, "v1", 10)
    await ramp(node, "v1")
    assert date(node, "v1", "greet") == row(node, "v1").created_at_ms


async def test_a_leader_whose_clock_is_behind_does_not_move_a_date_back(node: MemoryNode, canary: Deployment) -> None:
    node.now_ms -= 2 * HOUR_MS
    await ramp(node, "v2")
    assert date(node, "v2") == canary.created_at_ms


async def test_a_canary_without_changes_is_promoted_by_one_command(node: MemoryNode) -> None:
    await start(node, "v1")
    await start(node, "v2", 10)
    before = node.partitions[0].applied_index
    await ramp(node, "v2")
    assert node.partitions[0].applied_index == before + 1


@pytest.mark.parametrize("promote", [by_command, by_worker, automatically])
async def test_a_crash_between_the_commands_leaves_a_canary_that_is_dated_when_it_takes_over(
    node: MemoryNode,
    canary: Deployment,
    promote: Callable[[MemoryNode], Awaitable[int]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    submit, before = node.partitions[0].submit, node.catalog.deployments

    def crash_before_the_uses(command: Command) -> None:
        if isinstance(command, SetVersionUse):
            raise NotLeader(0, None)
        submit(command)

    with monkeypatch.context() as patch:
        patch.setattr(node.partitions[0], "submit", crash_before_the_uses)
        with pytest.raises(Unavailable):
            await promote(node)
    assert date(node, "v2") > canary.created_at_ms
    assert {**node.catalog.deployments, canary.id: replace(row(node, "v2"), metadata=canary.metadata)} == before
    assert await promote(node) == date(node, "v2")


@pytest.mark.parametrize("version", ["v2", "v3"])
async def test_of_the_calls_from_during_the_canary_only_a_delayed_send_of_a_changed_handler_may_wait(
    node: MemoryNode, canary: Deployment, version: str
) -> None:
    due_ms = an_hour_later(node) + 9 * HOUR_MS
    ids = {
        "delayed": node.invoke(1, "mails", "remind", at_ms=due_ms),
        "queued": node.invoke(2, "mails", "remind"),
        "delayed, unchanged": node.invoke(3, "mails", "greet", at_ms=due_ms),
    }
    await ramp(node, "v2")
    an_hour_later(node)
    ids["delayed, after the promotion"] = node.invoke(4, "mails", "remind", at_ms=due_ms)
    if version == "v3":
        await start(node, "v3", greet="string", remind="string")

    def may_wait(id: bytes) -> bool:
        sent = node.of(id).invocation(id)
        assert sent is not None
        return _has_foreign_input(sent, row(node, version), node.catalog)

    assert [name for name, id in ids.items() if may_wait(id)] == ["delayed"]


async def test_a_promotion_does_not_change_the_metadata_that_users_see(node: MemoryNode, canary: Deployment) -> None:
    before = deployment_message(node.catalog, canary).metadata
    await ramp(node, "v2")
    assert deployment_message(node.catalog, row(node, "v2")).metadata == before
