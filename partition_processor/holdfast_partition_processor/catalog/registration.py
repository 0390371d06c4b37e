"""Plans the registration of a discovered endpoint, before any command is proposed.

The result is a *deployment*: one version of an app at one address. Each of its services gets a *revision* number, and
the deployment with the highest one is the newest.

address known         same services as before  outcome
no                                             CREATED: new id, next revision of each service
yes                   yes, and no force        UNCHANGED
yes                   no, or force             OVERWRITTEN: same id, next revision of each service;
                                               services that it no longer offers are removed

`apply` calls `number_revisions` again, so two registrations that were planned concurrently still get different
revisions, in the order of the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from enum import Enum
from typing import Protocol

import msgspec
from msgspec.structs import replace

from holdfast_partition_processor.catalog import failure_handlers, subscriptions
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.codecs import with_codec_mark
from holdfast_partition_processor.catalog.in_use import offers_of, revisions_of
from holdfast_partition_processor.catalog.limit_checks import (
    check_gatherings,
    check_limits,
    conflict_notes,
    expiry_notes,
)
from holdfast_partition_processor.catalog.newer_fields import field_history, loss_notes
from holdfast_partition_processor.catalog.own_sdk import OWN_SDK
from holdfast_partition_processor.catalog.schedule_options import (
    ScheduleRefused,
    colliding,
    collision_message,
    replace_declared_schedules,
)
from holdfast_partition_processor.catalog.unretried_tasks import with_unretried_tasks
from holdfast_partition_processor.model.command import Deployment, HttpEndpoint, ScheduleSpec, Service
from holdfast_partition_processor.model.features.schedule import recurrence_of
from holdfast_proto.features.flow import BadFlow
from holdfast_proto.journal.framing import PROTOCOL_VERSION, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN
from holdfast_proto.notation.recurrence import misleading


class Manifest(Protocol):
    """An endpoint's discovery response, with its names, types and limits already validated."""

    @property
    def sdk(self) -> str:
        """The name and version of the endpoint's SDK."""

    @property
    def min_protocol_version(self) -> int:
        """The lowest version of the service protocol that the endpoint supports."""

    @property
    def max_protocol_version(self) -> int:
        """The highest version of the service protocol that the endpoint supports."""

    @property
    def services(self) -> tuple[Service, ...]:
        """The services that the endpoint offers."""

    @property
    def http(self) -> HttpEndpoint | None:
        """The connection options of an HTTP endpoint; None for sessions over gRPC."""

    @property
    def has_codec(self) -> bool:
        """Whether the app encodes its values."""

    @property
    def types(self) -> str:
        """The record types that the app's code names. A worker declares them in its registration instead."""

    @property
    def unretried_tasks(self) -> frozenset[str]:
        """The paths, without a namespace, of the tasks that have no retry policy."""


class RegistrationOutcome(Enum):
    """The effect of a registration on the catalog; see the table in the module's docstring."""

    CREATED = "created"
    UNCHANGED = "unchanged"
    OVERWRITTEN = "overwritten"


class Registration(msgspec.Struct, frozen=True):
    """A planned registration, with ``notes`` for the operator. If it is UNCHANGED, nothing needs to be proposed."""

    outcome: RegistrationOutcome
    deployment: Deployment
    notes: tuple[str, ...] = ()


def protocol_versions(http: HttpEndpoint | None) -> range:
    """Return the versions of the service protocol that a node supports for this kind of endpoint."""
    return (
        range(PROTOCOL_VERSION, PROTOCOL_VERSION + 1)
        if http is None
        else range(PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX + 1)
    )


class IncompatibleDeployment(Exception):
    """The endpoint can't be registered, or only with ``breaking``. ``message`` is for the operator."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message


def plan_registration(
    catalog: Catalog,
    manifest: Manifest,
    address: str,
    id: str,
    now_ms: int,
    force: bool = False,
    breaking: bool = False,
    metadata: tuple[tuple[str, str], ...] = (),
) -> Registration:
    """Plan a registration, or raise IncompatibleDeployment. ``id`` is used if the deployment is new.

    ``force`` overwrites the deployment even if it is unchanged. ``force`` and ``breaking`` both allow a service to
    change its type, for example from a virtual object to a workflow.
    """
    known = catalog.by_address(address)
    services = _services(catalog, known, manifest)
    if known is not None and not force and _is_same(known, services, manifest.http):
        return unchanged_registration(catalog, known)
    _check_protocol(manifest, address)
    try:
        check_limits(manifest.services)
        subscriptions.check(manifest.services, catalog.subscribers)
        check_gatherings(manifest.services, has_own_sdk=manifest.http is None or manifest.http.native)
        failure_handlers.check(manifest.services, {name: each.service for name, each in catalog.services.items()})
    except BadFlow as error:
        raise IncompatibleDeployment(str(error)) from None
    if not (force or breaking):
        check_service_types(catalog, manifest, remedy=lambda _: "use breaking to accept that")
    planned = Deployment(
        id=known.id if known is not None else id,
        address=address,
        created_at_ms=known.created_at_ms if known is not None else now_ms,
        sdk=manifest.sdk,
        min_protocol_version=manifest.min_protocol_version,
        max_protocol_version=manifest.max_protocol_version,
        services=services,
        metadata=metadata,
        http=manifest.http,
    )
    if planned.sdk.startswith(OWN_SDK):
        history = field_history(catalog.deployments.values(), _predecessors(catalog, planned), planned, now_ms)
        planned = replace(planned, metadata=tuple(dict((*metadata, *history)).items()))
    outcome = RegistrationOutcome.CREATED if known is None else RegistrationOutcome.OVERWRITTEN
    numbered = number_revisions(with_marks(planned, manifest), catalog.deployments.values())
    return Registration(outcome, numbered, tuple(describe_changes(catalog, known, numbered)))


def with_marks(deployment: Deployment, manifest: Manifest) -> Deployment:
    """Return the deployment with what its app may change without becoming another version."""
    return with_unretried_tasks(with_codec_mark(deployment, manifest.has_codec), manifest.unretried_tasks)


def _predecessors(catalog: Catalog, planned: Deployment) -> list[Deployment]:
    """Return the deployments that are in use for the services of a new one."""
    in_use = (catalog.services[each.name].deployment for each in planned.services if each.name in catalog.services)
    return list({each.id: each for each in in_use}.values())


def unchanged_registration(catalog: Catalog, known: Deployment, *notes: str) -> Registration:
    """Describe a registration that changes nothing. It is no rollback, since an old app may just have restarted."""
    if superseded := [each.name for each in known.services if not catalog.uses[each.name].share_of(known.id)]:
        advice = "to roll back to it, register it again with --force"
        notes += (f"this is no rollback: new invocations of {', '.join(superseded)} still go elsewhere; {advice}",)
    return Registration(RegistrationOutcome.UNCHANGED, known, notes)


def plan_move(
    catalog: Catalog, moved: Deployment, manifest: Manifest, address: str, force: bool = False
) -> Registration:
    """Plan the move of a deployment to ``address``, or raise IncompatibleDeployment.

    Its invocations will replay there, so the endpoint must offer all its handlers, unless ``force`` is set.
    """
    other = catalog.by_address(address)
    if other is not None and other.id != moved.id:
        raise IncompatibleDeployment(f"{address} is registered as {other.id}; remove that one first")
    _check_protocol(manifest, address)
    missing = list(_missing(moved, manifest))
    if missing and not force:
        raise IncompatibleDeployment(
            f"{address} does not offer what {moved.id} did: {'; '.join(missing)}; invocations that need it could not "
            "continue. Register it as another deployment, or use force"
        )
    planned = replace(
        with_marks(moved, manifest),
        address=address,
        sdk=manifest.sdk,
        min_protocol_version=manifest.min_protocol_version,
        max_protocol_version=manifest.max_protocol_version,
        services=_services(catalog, moved, manifest),
        http=manifest.http,
    )
    numbered = number_revisions(planned, catalog.deployments.values(), keep=True)
    return Registration(RegistrationOutcome.OVERWRITTEN, numbered, tuple(missing))


def _missing(moved: Deployment, manifest: Manifest) -> Iterable[str]:
    """Describe each service and handler of ``moved`` that the manifest lacks or offers with another type."""
    offered = {service.name: service for service in manifest.services}
    for service in moved.services:
        there = offered.get(service.name)
        if there is None:
            yield f"service {service.name!r} is missing"
            continue
        types = {handler.name: handler.type for handler in there.handlers}
        for handler in service.handlers:
            if types.get(handler.name) is not handler.type:
                problem = "has another type" if handler.name in types else "is missing"
                yield f"handler '{service.name}/{handler.name}' {problem}"


def number_revisions(deployment: Deployment, registered: Iterable[Deployment], *, keep: bool = False) -> Deployment:
    """Assign each service the revision after its highest registered one.

    With ``keep``, the services that the deployment already has retain their revisions.
    """
    highest: dict[str, int] = {}
    kept: dict[str, int] = {}
    for other in registered:
        for service, revision in zip(other.services, revisions_of(other), strict=True):
            highest[service.name] = max(revision, highest.get(service.name, 0))
            if keep and other.id == deployment.id:
                kept[service.name] = revision
    revisions = [kept.get(service.name, highest.get(service.name, 0) + 1) for service in deployment.services]
    return replace(deployment, revisions=tuple(revisions))


def number_revisions_of_return(deployment: Deployment, registered: Iterable[Deployment]) -> Deployment:
    """Number the services of a version that returns, so that those which became the newest after it stay ahead."""
    offers, revisions = offers_of(registered), list[int]()
    for service in deployment.services:
        others = offers.get(service.name, [])
        newer = [each.revision for each in others if each.deployment.newest_at_ms > deployment.newest_at_ms]
        revisions.append(min(newer, default=max((each.revision for each in others), default=0) + 1))
    return replace(deployment, revisions=tuple(revisions))


def _services(catalog: Catalog, known: Deployment | None, manifest: Manifest) -> tuple[Service, ...]:
    """Return the manifest's services, with their schedules as successors of the registered ones. ``known`` is the
    deployment that the manifest replaces. Raises IncompatibleDeployment."""
    registered = [*(each.service for each in catalog.services.values()), *(known.services if known else ())]
    previous = {spec.name: spec for service in registered for spec in service.schedules}
    try:
        return tuple(replace_declared_schedules(previous, service) for service in manifest.services)
    except ScheduleRefused as error:
        raise IncompatibleDeployment(str(error)) from None


def _is_same(known: Deployment, services: tuple[Service, ...], http: HttpEndpoint | None) -> bool:
    """Return whether the deployment is unchanged. Another version of the SDK does not count as a change."""
    return known.http == http and list(map(_comparable, known.services)) == list(map(_comparable, services))


def _comparable(service: Service) -> Service:
    """Registrations of earlier releases lack the name of an only parameter, and what a handler enforces."""
    handlers = (replace(each, input=replace(each.input, parameter="", enforces=0)) for each in service.handlers)
    return replace(service, handlers=tuple(handlers))


def _check_protocol(manifest: Manifest, address: str) -> None:
    low, high = manifest.min_protocol_version, manifest.max_protocol_version
    supported = protocol_versions(manifest.http)
    if high < supported[0] or low > supported[-1]:
        own = " to ".join(map(str, sorted({supported[0], supported[-1]})))
        raise IncompatibleDeployment(
            f"{address} ({manifest.sdk or 'unknown SDK'}) supports service protocol {low} to {high}, "
            f"this node supports {own}; use another version of the SDK"
        )


def check_service_types(catalog: Catalog, manifest: Manifest, *, remedy: Callable[[Deployment], str]) -> None:
    """Raise IncompatibleDeployment if the manifest changes the type of a registered service."""
    for service in manifest.services:
        registered = catalog.services.get(service.name)
        if registered is not None and registered.service.type is not service.type:
            raise IncompatibleDeployment(
                f"service {service.name!r} is registered as {registered.service.type.display_name} "
                f"(revision {registered.revision}, {registered.deployment.id}) and would become "
                f"{service.type.display_name}, which makes its state unreachable; {remedy(registered.deployment)}"
            )


def describe_changes(catalog: Catalog, known: Deployment | None, planned: Deployment) -> Iterable[str]:
    """Yield notes for the operator on what ``planned`` changes. ``known`` is the deployment that it replaces."""
    for service in planned.services:
        registered = catalog.services.get(service.name)
        yield from _schedule_notes(() if registered is None else registered.service.schedules, service.schedules)
        if registered is None:
            if known is not None:
                yield f"service {service.name!r} is new"
            continue
        if registered.service.type is not service.type:
            old_type, new_type = registered.service.type.display_name, service.type.display_name
            yield f"service {service.name!r} changes from {old_type} to {new_type}"
        before, after = ({item.name: item for item in each.handlers} for each in (registered.service, service))
        if known is not None and registered.deployment.id == known.id:
            if new := after.keys() - before.keys():
                yield f"service {service.name!r} now has: {', '.join(sorted(new))}"
            if changed := [name for name, item in after.items() if name in before and before[name] != item]:
                what = "types, settings or documentation of"
                yield f"service {service.name!r} changes {what}: {', '.join(sorted(changed))}"
        removed = before.keys() - after.keys()
        if removed:
            yield f"service {service.name!r} no longer has: {', '.join(sorted(removed))}"
    yield from loss_notes(_predecessors(catalog, planned), planned)
    yield from conflict_notes(catalog, planned)
    yield from expiry_notes(planned)
    offered = {service.name for service in planned.services}
    for service in known.services if known is not None else ():
        if service.name not in offered:
            yield f"service {service.name!r} is no longer offered by {planned.id}"


def _schedule_notes(before: Iterable[ScheduleSpec], after: tuple[ScheduleSpec, ...]) -> Iterable[str]:
    yield from (collision_message(*pair) for pair in colliding(after))
    known = {schedule.name: schedule for schedule in before}
    for schedule in after:
        when = recurrence_of(schedule)
        if schedule != (old := known.pop(schedule.name, None)):
            yield f"schedule {schedule.name!r} {'is new' if old is None else 'changes'}: {when.describe()}"
        if reason := misleading(when):
            yield f"schedule {schedule.name!r} runs as before, but {reason}"
    for name in known:
        yield f"schedule {name!r} ends"
