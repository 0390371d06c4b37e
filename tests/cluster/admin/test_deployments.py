"""Registering and removing deployments."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import cast

import pytest
from msgspec.structs import replace

from holdfast_cluster.admin import commands
from holdfast_cluster.routing.admin_error import InvalidRequest, NoRoom, NotFound, Refused, Unavailable
from holdfast_log.types import LogFull, NotLeader
from holdfast_partition_processor.catalog.catalog import Catalog, Settings
from holdfast_partition_processor.catalog.registration import RegistrationOutcome
from holdfast_partition_processor.endpoints.discovery import UNREACHABLE, DiscoveryError
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.model.command import HandlerOptions, HttpEndpoint, ServiceType
from holdfast_proto.endpoint_pb2 import Options

from .conftest import Found, MemoryNode, service

ENDPOINT = "127.0.0.1:9080"


@pytest.mark.parametrize("spelling", [ENDPOINT, f"grpc://{ENDPOINT}", f"grpc://{ENDPOINT}/"])
async def test_the_same_endpoint_again_is_unchanged_also_while_it_is_away(node: MemoryNode, spelling: str) -> None:
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT)
    done = await node.deployment_admin.register(spelling)
    assert (done.outcome, done.deployment.id) == (RegistrationOutcome.UNCHANGED, "dp_1")
    assert not done.notes
    node.discovery.manifests[ENDPOINT] = DiscoveryError("it is away", UNREACHABLE)
    done = await node.deployment_admin.register(spelling)
    assert (done.outcome, done.deployment.id) == (RegistrationOutcome.UNCHANGED, "dp_1")
    assert "can't be asked" in done.notes[0]


async def test_who_has_a_mistake_in_new_code_at_a_known_address_is_told(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT)
    node.discovery.manifests[ENDPOINT] = DiscoveryError("the manifest is refused: '{inptu.x}' is no template")
    with pytest.raises(Refused, match="inptu"):
        await node.deployment_admin.register(ENDPOINT)


async def test_force_asks_again_and_keeps_id_and_metadata(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT, metadata={"team": "a"})
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"), service("extra")))
    done = await node.deployment_admin.register(ENDPOINT, force=True)
    assert (done.outcome, done.deployment.id) == (RegistrationOutcome.OVERWRITTEN, "dp_1")
    assert node.catalog.services["greeter"].revision == 2
    assert node.catalog.services["extra"].revision == 1
    assert done.deployment.metadata == (("team", "a"),)


async def test_who_goes_on_with_other_code_is_counted(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"),))
    await node.deployment_admin.register(ENDPOINT)
    node.effects(node.invoke(1))
    done = await node.deployment_admin.register(ENDPOINT, force=True, dry_run=True)
    assert "1 invocation begun by dp_1 goes on with this code" in done.notes[-1]


async def test_who_asks_for_longer_retentions_than_the_node_allows_is_told(node: MemoryNode) -> None:
    node.catalog = Catalog.of((), Settings(journal_retention_max_ms=3_600_000, idempotency_retention_max_ms=5_000))
    greeter = replace(
        service("greeter"), options=HandlerOptions(journal_retention_ms=7_200_000, idempotency_retention_ms=5_000)
    )
    node.discovery.manifests[ENDPOINT] = Found((greeter,))
    said = ("greeter asks for journal_retention 2h, the node allows 1h (services.journal_retention_max)",)
    assert (await node.deployment_admin.register(ENDPOINT)).notes == said
    assert (await node.deployment_admin.move("dp_1", ENDPOINT)).notes == said
    assert node.catalog.resolve("greeter", "run").settings.journal_retention_ms == 3_600_000


async def test_options_that_do_nothing_are_noted_and_refuse_no_deployment(node: MemoryNode) -> None:
    greeter = replace(service("greeter"), options=HandlerOptions(enable_lazy_state=True, idempotency_retention_ms=5))
    signup = service("signup", ServiceType.WORKFLOW)
    (run,) = signup.handlers
    signup = replace(
        signup,
        options=HandlerOptions(enable_lazy_state=True, idempotency_retention_ms=5, workflow_completion_retention_ms=5),
        handlers=(replace(run, options=HandlerOptions(idempotency_retention_ms=5)),),
    )
    node.discovery.manifests[ENDPOINT] = Found((greeter, signup))
    done = await node.deployment_admin.register(ENDPOINT)
    assert done.notes == (
        "greeter: lazy_state does nothing here, it is for the state of virtual objects and workflows",
        "signup/run: idempotency_retention does nothing here, it is for calls with an idempotency key; "
        "a workflow's main handler has workflow_completion_retention",
    )
    assert sorted(node.catalog.services) == ["greeter", "signup"]


async def test_two_registrations_of_one_address_at_once_make_one_deployment(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"),))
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


async def test_an_endpoint_out_of_reach_is_refused_in_its_own_words(node: MemoryNode) -> None:
    node.discovery.manifests[ENDPOINT] = DiscoveryError("can't be reached: connection refused")
    with pytest.raises(Refused, match="connection refused"):
        await node.deployment_admin.register(ENDPOINT)


async def test_who_is_in_its_first_attempt_is_counted_once(node: MemoryNode) -> None:
    """Whether something of it is stored or not."""
    node.deploy("dp_1", service("greeter"))
    begun = {node.invoke(1), node.invoke(2)}
    node.effects(min(begun))
    node.invokers[0] = cast(Invoker, SimpleNamespace(begun_at=lambda deployment: begun))
    assert await node.deployment_admin.count([node.catalog.deployments["dp_1"]]) == [2]


@pytest.mark.parametrize(
    ("refusal", "expected"), [(NotLeader(0, "node-2"), Unavailable), (LogFull("no space"), NoRoom)]
)
async def test_what_the_log_refuses_is_told(
    node: MemoryNode, refusal: NotLeader | LogFull, expected: type[Exception]
) -> None:
    node.discovery.manifests[ENDPOINT] = Found((service("greeter"),))
    node.partitions[0].refuse = refusal
    with pytest.raises(expected, match=str(refusal)):
        await node.deployment_admin.register(ENDPOINT)


async def test_a_command_that_is_never_applied_does_not_hold_the_operator_for_ever(node: MemoryNode) -> None:
    from holdfast_partition_processor.model.command import RemoveDeployment

    node.partitions[0].silent = True
    with pytest.raises(Unavailable, match="may still"):
        await commands.ask(node.partitions[0], lambda number: RemoveDeployment("dp_1", number), seconds_max=0.01)
    assert node.partitions[0].waiters.take_request(1) is None, "nobody waits any more"


async def test_a_moved_deployment_keeps_id_and_revisions_and_must_offer_what_it_did(node: MemoryNode) -> None:
    node.deploy("dp_old", service("greeter"))
    node.deploy("dp_new", service("greeter"))
    node.discovery.manifests["moved:1"] = Found((service("other"),))
    with pytest.raises(Refused, match="service 'greeter' is missing"):
        await node.deployment_admin.move("dp_old", "moved:1")
    node.discovery.manifests["moved:1"] = Found((service("greeter"), service("other")))
    planned = await node.deployment_admin.move("dp_old", "moved:1", dry_run=True)
    assert planned.deployment.address == "moved:1"
    assert node.catalog.deployments["dp_old"].address == "dp_old:1"
    await node.deployment_admin.move("dp_old", "moved:1")
    assert node.catalog.deployments["dp_old"].address == "moved:1"
    assert node.catalog.services["greeter"].deployment.id == "dp_new"
    node.discovery.manifests["dp_new:1"] = Found((service("greeter"), service("other")))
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
        (("greeter", "", Options(), ["speed"]), InvalidRequest, "reset holds 'speed', the options are inactivity"),
    ],
)
async def test_bad_settings_are_named(
    node: MemoryNode, arguments: tuple[str, str, Options, list[str]], error: type[Exception], words: str
) -> None:
    node.deploy("dp_1", service("greeter"), service("signup", ServiceType.WORKFLOW))
    with pytest.raises(error) as raised:
        await node.deployment_admin.configure(*arguments)
    assert words in str(raised.value)


async def test_settings_of_a_service_need_to_count_for_one_type_of_its_handlers_only(node: MemoryNode) -> None:
    node.deploy("dp_1", service("signup", ServiceType.WORKFLOW))
    await node.deployment_admin.configure("signup", "", Options(idempotency_retention_ms=5, enable_lazy_state=True), [])
    await node.deployment_admin.configure("signup", "run", Options(workflow_completion_retention_ms=5), [])
    assert node.catalog.resolve("signup", "run").settings.workflow_completion_retention_ms == 5


async def test_a_setting_that_does_nothing_can_be_reset(node: MemoryNode) -> None:
    """It may have been set while the service was of another type."""
    node.deploy("dp_1", service("greeter", ServiceType.VIRTUAL_OBJECT))
    await node.deployment_admin.configure("greeter", "", Options(enable_lazy_state=True), [])
    node.deploy("dp_2", service("greeter"))
    await node.deployment_admin.configure("greeter", "", Options(journal_retention_ms=5), ["enable_lazy_state"])
    assert node.catalog.overrides["greeter"] == HandlerOptions(journal_retention_ms=5)


async def test_the_latest_answer_counts_to_which_state_is_sent(node: MemoryNode) -> None:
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
