"""Plans the registration of a version of workers, and the rollback to one.

A worker is an app process that connects to the cluster instead of listening. A version is a deployment whose address is
``worker://VERSION``. Its first worker creates it, which makes it the latest. Later workers change nothing, so a restart
can't reorder the versions. Only `plan_rollback` does that.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.catalog.registration import (
    IncompatibleDeployment,
    Manifest,
    Registration,
    RegistrationOutcome,
    describe_changes,
    number_revisions,
    plan_registration,
)
from holdfast_partition_processor.catalog.schedule_options import ScheduleRefused, replace_declared_schedules
from holdfast_partition_processor.model.command import Deployment, Handler, Service
from holdfast_proto.workers import address_of_version, comparable_schema

DIFFERENCES_SHOWN_MAX = 5


def plan_version(catalog: Catalog, manifest: Manifest, version: str, id: str, now_ms: int) -> Registration:
    """Plan a worker's registration, or raise IncompatibleDeployment. ``id`` is used if the version is new."""
    address = address_of_version(version)
    known = catalog.by_address(address)
    if known is None:
        _check_types(catalog, manifest)
        planned = plan_registration(catalog, manifest, address, id, now_ms)
        return replace(planned, notes=(*planned.notes, *_dropped_service_notes(catalog, manifest)))
    if differences := list(_differences(known, manifest))[:DIFFERENCES_SHOWN_MAX]:
        raise IncompatibleDeployment(
            f"version {version!r} is registered with other services ({'; '.join(differences)}). Give each app and each "
            "release a HOLDFAST_VERSION of its own, or leave it unset"
        )
    return Registration(RegistrationOutcome.UNCHANGED, known)


def plan_rollback(catalog: Catalog, deployment: Deployment) -> Registration:
    """Plan to make ``deployment`` the latest for all its services again."""
    if not superseded_services(catalog, deployment):
        return Registration(RegistrationOutcome.UNCHANGED, deployment)
    numbered = number_revisions(deployment, catalog.deployments.values())
    return Registration(RegistrationOutcome.OVERWRITTEN, numbered, tuple(describe_changes(catalog, None, numbered)))


def superseded_services(catalog: Catalog, deployment: Deployment) -> list[str]:
    """Return the services of a registered deployment whose new invocations go to another one."""
    return [each.name for each in deployment.services if catalog.services[each.name].deployment.id != deployment.id]


def _dropped_service_notes(catalog: Catalog, manifest: Manifest) -> Iterator[str]:
    """Yield a note for each deployment that a new version supersedes only in part, so that it can't drain."""
    offered = {service.name for service in manifest.services}
    for old_id in sorted({catalog.services[name].deployment.id for name in offered & catalog.services.keys()}):
        remaining = [name for name, each in catalog.services.items() if each.deployment.id == old_id]
        if dropped := [name for name in remaining if name not in offered]:
            yield (
                f"this version lacks {', '.join(dropped)}, so {old_id} stays the latest of that and runs its "
                f"schedules; to retire it, run `holdfast deployments remove {old_id} --force` after its invocations "
                "have finished"
            )


def _check_types(catalog: Catalog, manifest: Manifest) -> None:
    for service in manifest.services:
        registered = catalog.services.get(service.name)
        if registered is not None and registered.service.type is not service.type:
            raise IncompatibleDeployment(
                f"service {service.name!r} is registered as {registered.service.type.display_name} and would become "
                f"{service.type.display_name}, which makes its state unreachable; rename it, or first remove "
                f"the deployments that have it (`holdfast deployments remove {registered.deployment.id} --force`)"
            )


def _differences(known: Deployment, manifest: Manifest) -> Iterator[str]:
    """Describe how a worker's services differ from those registered for its version."""
    registered = {service.name: service for service in known.services}
    offered = {service.name: service for service in manifest.services}
    for name in sorted(registered.keys() - offered.keys()):
        yield f"this worker lacks {name}"
    for name in sorted(offered.keys() - registered.keys()):
        yield f"this worker adds {name}"
    for name in sorted(offered.keys() & registered.keys()):
        yield from _service_differences(registered[name], offered[name])


def _comparable(handler: Handler) -> Handler:
    rules = [replace(rule, json_schema=comparable_schema(rule.json_schema)) for rule in (handler.input, handler.output)]
    return replace(handler, documentation="", input=rules[0], output=rules[1])


def _service_differences(registered: Service, offered: Service) -> Iterator[str]:
    """Compare two services, except for documentation, which depends on Python's version and options, and for the inputs
    of schedules, which only the worker can decode.
    """
    name = registered.name
    before, after = ({item.name: _comparable(item) for item in each.handlers} for each in (registered, offered))
    for handler in sorted(before.keys() | after.keys()):
        if handler not in after:
            yield f"this worker lacks {name}/{handler}"
        elif handler not in before:
            yield f"this worker adds {name}/{handler}"
        elif before[handler] != after[handler]:
            yield f"{name}/{handler} has other types, options or limits"
    if (registered.type, registered.options, registered.metadata) != (offered.type, offered.options, offered.metadata):
        yield f"{name} has another type, other options or other limits"
    try:
        offered = replace_declared_schedules({spec.name: spec for spec in registered.schedules}, offered)
    except ScheduleRefused as error:
        yield str(error)
        return
    old, new = ({spec.name: replace(spec, input=b"") for spec in each.schedules} for each in (registered, offered))
    if old != new:
        yield f"{name} has other schedules"
