"""The catalog resolves handlers, settings and keys, and plans registrations."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from holdfast_partition_processor.catalog import catalog as cat
from holdfast_partition_processor.catalog.registration import (
    IncompatibleDeployment,
    RegistrationOutcome,
    plan_registration,
)
from holdfast_partition_processor.model.command import (
    Deployment,
    Handler,
    HandlerOptions,
    HandlerType,
    HttpEndpoint,
    PayloadRule,
    ResolvedCall,
    Service,
    ServiceType,
    Target,
)


def handler(name: str, kind: HandlerType, **options: object) -> Handler:
    return Handler(name, kind, PayloadRule(), PayloadRule(), HandlerOptions(**options))  # type: ignore[arg-type]


GREETER = Service("greeter", ServiceType.SERVICE, (handler("greet", HandlerType.SERVICE),))
COUNTER = Service(
    "counter",
    ServiceType.VIRTUAL_OBJECT,
    (handler("add", HandlerType.EXCLUSIVE), handler("value", HandlerType.SHARED)),
)
PUBLISH = Service("publish", ServiceType.WORKFLOW, (handler("run", HandlerType.WORKFLOW_RUN),))


def deployed(name: str, *services: Service, revisions: tuple[int, ...] = (), address: str = "") -> Deployment:
    revisions = revisions or (1,) * len(services)
    return Deployment(name, address or f"{name}:9080", 5, "sdk", 5, 7, services, revisions)


CATALOG = cat.Catalog.of([deployed("dp_1", GREETER, COUNTER, PUBLISH)])


def test_a_new_call_goes_to_the_highest_revision_and_a_pinned_one_stays() -> None:
    old, new = deployed("dp_1", GREETER, COUNTER), deployed("dp_2", GREETER, revisions=(2,))
    for deployments in ([old, new], [new, old]):
        catalog = cat.Catalog.of(deployments)
        assert catalog.resolve("greeter", "greet").deployment.id == "dp_2"
        assert catalog.resolve("counter", "add").deployment.id == "dp_1"
        assert catalog.resolve_at("dp_1", "greeter", "greet").deployment.id == "dp_1"
        assert catalog.services["greeter"].revision == 2


def test_a_handler_removed_by_the_latest_revision_is_unknown_except_to_pinned_invocations() -> None:
    catalog = cat.Catalog.of(
        [deployed("dp_1", COUNTER), deployed("dp_2", Service("counter", COUNTER.type, ()), revisions=(2,))]
    )
    with pytest.raises(cat.UnknownHandler):
        catalog.resolve("counter", "add")
    assert catalog.resolve_at("dp_1", "counter", "add").revision == 1


def test_handler_options_override_service_options_and_node_defaults() -> None:
    service = Service(
        "s",
        ServiceType.SERVICE,
        (handler("a", HandlerType.SERVICE, retry_max_attempts=3), handler("b", HandlerType.SERVICE)),
        HandlerOptions(retry_max_attempts=5, ingress_private=True),
    )
    catalog = cat.Catalog.of([deployed("dp_1", service)], cat.Settings(inactivity_timeout_ms=7))
    a, b = catalog.resolve("s", "a").settings, catalog.resolve("s", "b").settings
    assert (a.retry_max_attempts, a.ingress_private, a.inactivity_timeout_ms, a.abort_timeout_ms) == (
        3,
        True,
        7,
        600_000,
    )
    assert b.retry_max_attempts == 5


def test_operator_overrides_take_precedence_over_options_in_code() -> None:
    service = Service(
        "s", ServiceType.SERVICE, tuple(handler(name, HandlerType.SERVICE, retry_max_attempts=3) for name in "ab")
    )
    overrides = {
        "s": HandlerOptions(retry_max_attempts=4, abort_timeout_ms=9),
        "s/a": HandlerOptions(retry_max_attempts=5),
    }
    catalog = cat.Catalog.of([deployed("dp_1", service)], overrides=overrides)
    a, b = catalog.resolve("s", "a").settings, catalog.resolve("s", "b").settings
    assert (a.retry_max_attempts, b.retry_max_attempts, a.abort_timeout_ms) == (5, 4, 9)


def test_the_most_specific_state_option_replaces_the_inherited_eager_keys() -> None:
    def sent(of_service: HandlerOptions, of_handler: HandlerOptions, by_operator: HandlerOptions) -> Any:
        built = handler("add", HandlerType.EXCLUSIVE, **cat.explicit_options(of_handler))
        service = Service("cart", ServiceType.VIRTUAL_OBJECT, (built,), of_service)
        catalog = cat.Catalog.of([deployed("dp_1", service)], overrides={"cart": by_operator})
        return catalog.resolve("cart", "add").settings.state_sent

    nothing, chosen = HandlerOptions(), HandlerOptions(enable_lazy_state=True, eager_state=("total",))
    lazy, eager = HandlerOptions(enable_lazy_state=True), HandlerOptions(enable_lazy_state=False)
    assert sent(nothing, nothing, nothing) is None
    assert sent(lazy, nothing, nothing) == ()
    assert sent(lazy, chosen, nothing) == ("total",)
    assert sent(chosen, lazy, nothing) == ()
    assert sent(chosen, nothing, eager) is None
    assert sent(eager, nothing, HandlerOptions(eager_state=("total",))) == ("total",)


def test_retention_from_any_source_is_capped_by_the_node() -> None:
    longer = HandlerOptions(journal_retention_ms=60, idempotency_retention_ms=60, workflow_completion_retention_ms=60)
    by_code = Service("code", ServiceType.SERVICE, (handler("a", HandlerType.SERVICE),), longer)
    by_operator = Service("operator", ServiceType.SERVICE, (handler("a", HandlerType.SERVICE),))
    by_node = Service("node", ServiceType.SERVICE, (handler("a", HandlerType.SERVICE),))
    caps = cat.Settings(
        journal_retention_max_ms=10, idempotency_retention_max_ms=20, workflow_completion_retention_max_ms=30
    )
    catalog = cat.Catalog.of([deployed("dp_1", by_code, by_operator, by_node)], caps, {"operator": longer})
    for service in ("code", "operator", "node"):
        settings = catalog.resolve(service, "a").settings
        kept = (settings.journal_retention_ms, settings.idempotency_retention_ms)
        assert (*kept, settings.workflow_completion_retention_ms) == (10, 20, 30), service
    call = catalog.call("code", "a", None, "idempotency key")
    assert (call.completion_retention_ms, call.journal_retention_ms) == (20, 10)


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        (("greter", "greet"), cat.UnknownService, "service 'greter' is not registered; did you mean 'greeter'?"),
        (("zzz", "greet"), cat.UnknownService, "service 'zzz' is not registered"),
        (("counter", "ad"), cat.UnknownHandler, "service 'counter' has no handler 'ad'; did you mean 'add'?"),
        (("x" * 1000, "y"), cat.UnknownService, f"service '{'x' * 80}' is not registered"),
    ],
)
def test_errors_for_unknown_names_suggest_a_close_match(
    arguments: tuple[str, str], error: type[cat.CatalogError], message: str
) -> None:
    with pytest.raises(error) as caught:
        CATALOG.resolve(*arguments)
    assert caught.value.message == message


@pytest.mark.parametrize(
    ("deployment", "service", "name", "error"),
    [
        ("dp_9", "greeter", "greet", cat.UnknownDeployment),
        ("dp_1", "gone", "greet", cat.UnknownService),
        ("dp_1", "greeter", "gone", cat.UnknownHandler),
    ],
)
def test_errors_for_a_pinned_invocation_name_its_deployment(
    deployment: str, service: str, name: str, error: type[cat.CatalogError]
) -> None:
    with pytest.raises(error, match=deployment):
        CATALOG.resolve_at(deployment, service, name)


def test_targets_have_a_key_exactly_when_their_handler_is_keyed() -> None:
    add, greet = CATALOG.resolve("counter", "add"), CATALOG.resolve("greeter", "greet")
    assert CATALOG.target(add, "k") == Target("counter", "add", "k", HandlerType.EXCLUSIVE)
    assert (
        CATALOG.target(greet, None)
        == CATALOG.target(greet, "")
        == Target("greeter", "greet", None, HandlerType.SERVICE)
    )
    with pytest.raises(cat.KeyMissing, match="'counter' is a virtual object: a call of 'add' must name a key"):
        CATALOG.target(add, None)
    with pytest.raises(cat.KeyMissing):
        CATALOG.target(add, "")
    with pytest.raises(cat.KeyNotAllowed, match="names the key 'k'"):
        CATALOG.target(greet, "k")
    assert CATALOG.target(add, "ü" * 512).key == "ü" * 512
    with pytest.raises(cat.KeyTooLong, match="1026 bytes, the limit is 1024"):
        CATALOG.target(add, "ü" * 513)


def test_only_idempotent_calls_and_workflows_have_a_completion_retention() -> None:
    day = cat.DAY_MS
    plain = ResolvedCall(Target("greeter", "greet", None, HandlerType.SERVICE), 0, day)
    assert CATALOG.call("greeter", "greet", None, None) == plain
    assert CATALOG.call("greeter", "greet", None, "k").completion_retention_ms == 30 * day
    assert CATALOG.call("publish", "run", "w", None).completion_retention_ms == 30 * day


def test_keys_last_a_day_until_the_upgrade_is_finished() -> None:
    options = {
        "greeter": HandlerOptions(journal_retention_ms=0),
        "publish": HandlerOptions(workflow_completion_retention_ms=5),
    }
    before, after = (cat.Catalog.of(CATALOG.deployments.values(), overrides=options, format=each) for each in (7, 8))
    assert before.call("greeter", "greet", None, "k").completion_retention_ms == cat.DAY_MS
    assert before.call("publish", "run", "w", None).completion_retention_ms == 5
    assert [each.failure_rules().describes_keys for each in (before, after)] == [False, True]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("greeter", "greet", None, ""), "the idempotency key of the call to greeter/greet is empty"),
        (("publish", "run", "w", "k"), "publish/run runs once per workflow key, a call to it takes no idempotency key"),
        (("greeter", "greet", None, "k" * 1025), "has 1025 bytes, the limit is 1024"),
    ],
)
def test_invalid_idempotency_keys_are_refused(arguments: tuple[str, str, str | None, str], message: str) -> None:
    with pytest.raises(cat.IdempotencyKeyRefused, match=message):
        CATALOG.call(*arguments)


# ---------------------------------------------------------------- registration


@dataclass(frozen=True)
class FakeManifest:
    services: tuple[Service, ...]
    sdk: str = "holdfast-python/0.1.0"
    min_protocol_version: int = 6
    max_protocol_version: int = 6
    http: HttpEndpoint | None = None
    has_codec: bool = False
    unretried_tasks: frozenset[str] = frozenset()


def test_a_new_address_is_created_with_the_next_revision_of_each_service() -> None:
    planned = plan_registration(
        CATALOG, FakeManifest((GREETER, Service("new", ServiceType.SERVICE, ()))), "h:1", "dp_2", 77
    )
    assert planned.outcome is RegistrationOutcome.CREATED
    assert (planned.deployment.id, planned.deployment.created_at_ms) == ("dp_2", 77)
    assert planned.deployment.revisions == (2, 1)


def test_a_known_address_is_unchanged_or_overwritten_under_the_same_id() -> None:
    known = CATALOG.deployments["dp_1"]
    same = plan_registration(CATALOG, FakeManifest(known.services, sdk="newer"), known.address, "dp_2", 77)
    assert (same.outcome, same.deployment) == (RegistrationOutcome.UNCHANGED, known)
    more = (*known.services, Service("new", ServiceType.SERVICE, ()))
    changed = plan_registration(CATALOG, FakeManifest(more), known.address, "dp_2", 77)
    assert (changed.outcome, changed.deployment.id) == (RegistrationOutcome.OVERWRITTEN, "dp_1")
    assert changed.notes == ("service 'new' is new",)
    again = plan_registration(CATALOG, FakeManifest((GREETER,)), known.address, "dp_2", 77, force=True)
    assert again.outcome is RegistrationOutcome.OVERWRITTEN
    assert (again.deployment.id, again.deployment.created_at_ms, again.deployment.revisions) == ("dp_1", 5, (2,))
    assert "service 'counter' is no longer offered by dp_1" in again.notes


def test_a_changed_service_type_needs_breaking() -> None:
    changed = FakeManifest((Service("counter", ServiceType.WORKFLOW, ()),))
    with pytest.raises(
        IncompatibleDeployment, match=r"'counter' is registered as virtual object .* would become workflow"
    ):
        plan_registration(CATALOG, changed, "h:1", "dp_2", 77)
    planned = plan_registration(CATALOG, changed, "h:1", "dp_2", 77, breaking=True)
    assert "service 'counter' changes from virtual object to workflow" in planned.notes
    assert "service 'counter' no longer has: add, value" in planned.notes


@pytest.mark.parametrize(("low", "high"), [(1, 5), (7, 9)])
def test_an_endpoint_without_a_supported_protocol_version_is_refused(low: int, high: int) -> None:
    found = FakeManifest((GREETER,), min_protocol_version=low, max_protocol_version=high)
    with pytest.raises(IncompatibleDeployment, match=f"supports service protocol {low} to {high}, .* supports 6"):
        plan_registration(CATALOG, found, "h:1", "dp_2", 77)


def test_settings_shared_by_many_deployments_are_computed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each registration rebuilds the catalog on every node, and blocks the event loop meanwhile."""
    merged: list[HandlerOptions] = []
    explicit_options = cat.explicit_options

    def counted(options: HandlerOptions) -> dict[str, Any]:
        merged.append(options)
        return explicit_options(options)

    monkeypatch.setattr(cat, "explicit_options", counted)
    eager = HandlerOptions(eager_state=("only here",))
    deployments = [deployed(f"dp_{number}", GREETER, COUNTER, PUBLISH) for number in range(100)]
    catalog = cat.Catalog.of(deployments, overrides={"counter": eager})
    assert len(merged) <= 5
    assert catalog.resolve("counter", "add").settings.state_sent == ("only here",)
