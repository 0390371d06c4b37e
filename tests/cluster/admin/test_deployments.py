"""Registering and removing deployments."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin import commands
from holdfast_cluster.core.routing.admin_error import InvalidRequest, NotFound, Refused, ResourceExhausted, Unavailable
from holdfast_log.types import LogFull, NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.catalog.registration import RegistrationOutcome
from holdfast_partition_processor.endpoints.discovery import UNREACHABLE, DiscoveryError
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.model.command import HandlerOptions, HttpEndpoint, ServiceType
from holdfast_proto.endpoint_pb2 import Options
from tests.cluster.admin.conftest import FakeManifest, MemoryNode, service

ENDPOINT = "127.0.0.1:9080"


@pytest.mark.parametrize("spelling", [ENDPOINT, f"grpc://{ENDPOINT}", f"grpc://{ENDPOINT}/"])
async def test_registering_an_endpoint_again_changes_nothing_even_if_it_is_down(
    node: MemoryNode, spelling: str
) -> None:
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT)
    registration = await node.deployment_admin.register(spelling)
    assert (registration.outcome, registration.deployment.id) == (RegistrationOutcome.UNCHANGED, "dp_1")
    assert not registration.notes
    node.discovery.manifests[ENDPOINT] = DiscoveryError("it is away", UNREACHABLE)
    registration = await node.deployment_admin.register(spelling)
    assert (registration.outcome, registration.deployment.id) == (RegistrationOutcome.UNCHANGED, "dp_1")
    assert "can't be discovered" in registration.notes[0]


@pytest.mark.parametrize("is_down", [False, True])
async def test_registering_the_previous_address_says_that_only_force_rolls_back(node: MemoryNode, is_down) -> None:
    manifest = FakeManifest((service("greeter"),))
    for address in (ENDPOINT, "127.0.0.1:9081"):
        node.discovery.manifests[address] = manifest
        await node.deployment_admin.register(address)
    node.discovery.manifests[ENDPOINT] = DiscoveryError("it is away", UNREACHABLE) if is_down else manifest
    assert "--force" in (await node.deployment_admin.register(ENDPOINT)).notes[-1]
    assert node.catalog.services["greeter"].deployment.id == "dp_2"
    node.discovery.manifests[ENDPOINT] = manifest
    await node.deployment_admin.register(ENDPOINT, force=True)
    assert node.catalog.services["greeter"].deployment.id == "dp_1"


async def test_an_invalid_manifest_at_a_registered_address_is_refused(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT)
    node.discovery.manifests[ENDPOINT] = DiscoveryError("the manifest is refused: '{inptu.x}' is no template")
    with pytest.raises(Refused, match="inptu"):
        await node.deployment_admin.register(ENDPOINT)


async def test_force_rediscovers_and_retains_id_and_metadata(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT, metadata={"team": "a"})
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"), service("extra")))
    registration = await node.deployment_admin.register(ENDPOINT, force=True)
    assert (registration.outcome, registration.deployment.id) == (RegistrationOutcome.OVERWRITTEN, "dp_1")
    assert node.catalog.services["greeter"].revision == 2
    assert node.catalog.services["extra"].revision == 1
    assert registration.deployment.metadata == (("team", "a"),)


async def test_overwriting_reports_the_invocations_that_continue_with_new_code(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT)
    node.effects(node.invoke(1))
    registration = await node.deployment_admin.register(ENDPOINT, force=True, dry_run=True)
    assert "1 invocation started by dp_1 continues with this code" in registration.notes[-1]


async def test_a_retention_above_the_nodes_maximum_is_capped_with_a_note(node: MemoryNode) -> None:
    node.catalog = Catalog.of((), Settings(journal_retention_max_ms=3_600_000, idempotency_retention_max_ms=5_000))
    greeter = replace(
        service("greeter"), options=HandlerOptions(journal_retention_ms=7_200_000, idempotency_retention_ms=5_000)
    )
    node.discovery.manifests[ENDPOINT] = FakeManifest((greeter,))
    notes = ("greeter asks for journal_retention 2h, the node allows 1h (services.journal_retention_max)",)
    assert (await node.deployment_admin.register(ENDPOINT)).notes == notes
    assert (await node.deployment_admin.move("dp_1", ENDPOINT)).notes == notes
    assert node.catalog.resolve("greeter", "run").settings.journal_retention_ms == 3_600_000


async def test_ineffective_options_are_noted_but_not_refused(node: MemoryNode) -> None:
    greeter = replace(service("greeter"), options=HandlerOptions(enable_lazy_state=True, idempotency_retention_ms=5))
    signup = service("signup", ServiceType.WORKFLOW)
    (run,) = signup.handlers
    signup = replace(
        signup,
        options=HandlerOptions(enable_lazy_state=True, idempotency_retention_ms=5, workflow_completion_retention_ms=5),
        handlers=(replace(run, options=HandlerOptions(idempotency_retention_ms=5)),),
    )
    node.discovery.manifests[ENDPOINT] = FakeManifest((greeter, signup))
    registration = await node.deployment_admin.register(ENDPOINT)
    assert registration.notes == (
        "greeter: lazy_state does nothing here, it is for the state of virtual objects and workflows",
        "signup/run: idempotency_retention does nothing here, it is for calls with an idempotency key; "
        "a workflow's main handler has workflow_completion_retention",
    )
    assert sorted(node.catalog.services) == ["greeter", "signup"]


async def test_concurrent_registrations_of_one_address_create_one_deployment(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"),))
    first, second = await asyncio.gather(
        node.deployment_admin.register(ENDPOINT), node.deployment_admin.register(ENDPOINT)
    )
    assert first.outcome is RegistrationOutcome.CREATED
    assert second.outcome is RegistrationOutcome.UNCHANGED
    assert list(node.catalog.deployments) == ["dp_1"]


@pytest.mark.parametrize(
    ("address", "metadata", "words"),
    [
        ("", {}, "address is empty"),
        ("nowhere", {}, "address.*nowhere.*host:port"),
        ("host:99999", {}, "address.*65535"),
        pytest.param("a" * 3_000 + ":1", {}, "address has 3002 characters.*2048", id="long address"),
        pytest.param("arn:" + "a" * 3_000, {}, "ARN has 3004 characters.*2048", id="long ARN"),
        ("a:1", {"x": "y" * 2_000}, "metadata 'x'.*2001.*1024"),
        ("a:1", {str(number): "" for number in range(65)}, "metadata has 65 entries.*64"),
    ],
)
async def test_bad_input_names_field_value_and_limit(
    node: MemoryNode, address: str, metadata: dict[str, str], words: str
) -> None:
    with pytest.raises(InvalidRequest, match=words):
        await node.deployment_admin.register(address, metadata=metadata)
    assert not node.discovery.asked


async def test_an_overlong_role_is_refused(node: MemoryNode) -> None:
    with pytest.raises(InvalidRequest, match=r"assume_role.*2048"):
        await node.deployment_admin.register("http://a:1", http=HttpEndpoint(assume_role="a" * 3_000))


async def test_an_unreachable_endpoint_is_refused_with_the_discovery_error(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = DiscoveryError("can't be reached: connection refused")
    with pytest.raises(Refused, match="connection refused"):
        await node.deployment_admin.register(ENDPOINT)


async def test_an_invocation_in_its_first_attempt_is_counted_once(node: MemoryNode) -> None:
    """One of the two invocations has stored effects, and the other has none."""
    node.deploy("dp_1", service("greeter"))
    begun = {node.invoke(1), node.invoke(2)}
    node.effects(min(begun))
    node.invokers[0] = cast(Invoker, SimpleNamespace(invocations_at=lambda deployment: begun))
    assert await node.deployment_admin.count([node.catalog.deployments["dp_1"]]) == [2]


@pytest.mark.parametrize(
    ("refusal", "expected"), [(NotLeader(0, "node-2"), Unavailable), (LogFull("no space"), ResourceExhausted)]
)
async def test_errors_of_the_log_become_admin_errors(
    node: MemoryNode, refusal: NotLeader | LogFull, expected: type[Exception]
) -> None:
    node.discovery.manifests[ENDPOINT] = FakeManifest((service("greeter"),))
    node.partitions[0].refuse = refusal
    with pytest.raises(expected, match=str(refusal)):
        await node.deployment_admin.register(ENDPOINT)


async def test_a_command_that_is_never_applied_times_out(node: MemoryNode) -> None:
    from holdfast_partition_processor.model.command import RemoveDeployment

    node.partitions[0].silent = True
    with pytest.raises(Unavailable, match="may still"):
        await commands.submit_command(
            node.partitions[0], lambda number: RemoveDeployment("dp_1", number), seconds_max=0.01
        )
    assert node.partitions[0].waiters.take_request(1) is None, "the waiter was removed"


async def test_a_move_retains_the_id_and_requires_the_same_services(node: MemoryNode) -> None:
    node.deploy("dp_old", service("greeter"))
    node.deploy("dp_new", service("greeter"))
    node.discovery.manifests["moved:1"] = FakeManifest((service("other"),))
    with pytest.raises(Refused, match="service 'greeter' is missing"):
        await node.deployment_admin.move("dp_old", "moved:1")
    node.discovery.manifests["moved:1"] = FakeManifest((service("greeter"), service("other")))
    planned = await node.deployment_admin.move("dp_old", "moved:1", dry_run=True)
    assert planned.deployment.address == "moved:1"
    assert node.catalog.deployments["dp_old"].address == "dp_old:1"
    await node.deployment_admin.move("dp_old", "moved:1")
    assert node.catalog.deployments["dp_old"].address == "moved:1"
    assert node.catalog.services["greeter"].deployment.id == "dp_new"
    node.discovery.manifests["dp_new:1"] = FakeManifest((service("greeter"), service("other")))
    with pytest.raises(Refused, match="registered as dp_new"):
        await node.deployment_admin.move("dp_old", "dp_new:1")


@pytest.mark.parametrize(
    ("arguments", "error", "words"),
    [
        (("greter", "", Options(), []), NotFound, "'greter' is not registered"),
        (("greeter", "walk", Options(), []), NotFound, "no handler 'walk'"),
        (("greeter", "", Options(retry_factor=0.5), []), InvalidRequest, "retry_factor of greeter must be between 1"),
        (("greeter", "", Options(eager_state=["a"]), []), InvalidRequest, "greeter: eager_state does nothing here"),
        (
            ("signup", "run", Options(idempotency_retention_ms=5), []),
            InvalidRequest,
            "signup/run: idempotency_retention does nothing here, it is for calls with an idempotency key",
        ),
        (("greeter", "", Options(), ["speed"]), InvalidRequest, "'speed'; the options are inactivity"),
    ],
)
async def test_invalid_settings_are_refused(
    node: MemoryNode, arguments: tuple[str, str, Options, list[str]], error: type[Exception], words: str
) -> None:
    node.deploy("dp_1", service("greeter"), service("signup", ServiceType.WORKFLOW))
    with pytest.raises(error) as raised:
        await node.deployment_admin.configure(*arguments)
    assert words in str(raised.value)


async def test_a_service_setting_is_accepted_if_it_applies_to_any_handler_type(node: MemoryNode) -> None:
    node.deploy("dp_1", service("signup", ServiceType.WORKFLOW))
    await node.deployment_admin.configure("signup", "", Options(idempotency_retention_ms=5, enable_lazy_state=True), [])
    await node.deployment_admin.configure("signup", "run", Options(workflow_completion_retention_ms=5), [])
    assert node.catalog.resolve("signup", "run").settings.workflow_completion_retention_ms == 5


async def test_an_ineffective_setting_can_be_reset(node: MemoryNode) -> None:
    """It may have been set while the service was of another type."""
    node.deploy("dp_1", service("greeter", ServiceType.VIRTUAL_OBJECT))
    await node.deployment_admin.configure("greeter", "", Options(enable_lazy_state=True), [])
    node.deploy("dp_2", service("greeter"))
    await node.deployment_admin.configure("greeter", "", Options(journal_retention_ms=5), ["enable_lazy_state"])
    assert node.catalog.overrides["greeter"] == HandlerOptions(journal_retention_ms=5)


async def test_the_later_of_lazy_state_and_eager_state_wins(node: MemoryNode) -> None:
    counter = service("counter", ServiceType.VIRTUAL_OBJECT)
    code = HandlerOptions(enable_lazy_state=True, eager_state=("total",))
    node.deploy("dp_1", replace(counter, options=code))

    async def sent(given: Options, *reset: str) -> tuple[str, ...] | None:
        await node.deployment_admin.configure("counter", "", given, reset)
        return node.catalog.resolve("counter", "run").settings.state_sent

    assert await sent(Options(eager_state=["limit"])) == ("limit",)
    assert await sent(Options(enable_lazy_state=True)) == ()
    assert await sent(Options(enable_lazy_state=False)) is None
    assert await sent(Options(), "enable_lazy_state") == ("total",), "the code decides again"
