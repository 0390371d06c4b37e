"""Chooses, for each service, the deployment *in use*: it gets new invocations, and its schedules and limits apply.

The choice is a function of the deployments' rows, so `apply` and every node's catalog agree on it. The first line that
fits decides:

1. The version of workers to which an operator has rolled back, until `presence` ends that for lack of workers.
2. The newest deployment that nodes dial, unless a newer version has a full share. Nobody tracks whether such an
   endpoint still exists, so it never takes over from a version that has lost its workers.
3. The newest version that has workers and a full share. If all that have workers are ramped, the oldest of them.
4. The version that lost its workers last, so that nothing changes while a whole app is down.

A *ramp* is a newer version with workers that gets only its share of the new invocations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import takewhile

import msgspec

from holdfast_partition_processor.model.command import Deployment, OperatorChoice, Service
from holdfast_proto.features.workers import FULL_SHARE, version_at

STORE_METADATA = "holdfast.store/"
"""Followed by a service's name, metadata of a version: that service's entry in ``RegisterRequest.stores``."""


class RegisteredService(msgspec.Struct, frozen=True):
    """A service at one deployment."""

    service: Service
    deployment: Deployment
    revision: int


class ServiceUse(msgspec.Struct, frozen=True):
    """The deployments that get the new invocations of one service."""

    in_use: RegisteredService
    ramp: RegisteredService | None = None

    def share_of(self, deployment_id: str) -> int:
        """Return the percentage of the new invocations that a deployment gets."""
        ramped = 0 if self.ramp is None else self.ramp.deployment.use.share
        if deployment_id == self.in_use.deployment.id:
            return FULL_SHARE - ramped
        return ramped if self.ramp is not None and deployment_id == self.ramp.deployment.id else 0


def revisions_of(deployment: Deployment) -> tuple[int, ...]:
    """Return one revision for each service of the deployment, with 1 for any that its row lacks."""
    missing = len(deployment.services) - len(deployment.revisions)
    return deployment.revisions[: len(deployment.services)] + (1,) * missing


def offers_of(deployments: Iterable[Deployment]) -> dict[str, list[RegisteredService]]:
    """Return each service at all deployments that offer it, newest first."""
    offers = defaultdict[str, list[RegisteredService]](list)
    for deployment in deployments:
        for service, revision in zip(deployment.services, revisions_of(deployment), strict=True):
            offers[service.name].append(RegisteredService(service, deployment, revision))
    return {name: sorted(each, key=_age, reverse=True) for name, each in offers.items()}


def _age(offer: RegisteredService) -> tuple[int, int, str]:
    """Order offers from old to new. Only a version that has returned shares its revision with another."""
    return offer.revision, offer.deployment.newest_at_ms, offer.deployment.id


def uses_of(deployments: Iterable[Deployment]) -> dict[str, ServiceUse]:
    return {name: _choose(offers) for name, offers in offers_of(deployments).items()}


def _choose(offers: list[RegisteredService]) -> ServiceUse:
    for offer in offers:
        if offer.deployment.use.choice is OperatorChoice.ROLLBACK:
            return ServiceUse(offer)
    versions = list(takewhile(lambda each: version_at(each.deployment.address) is not None, offers))
    serving = [each for each in versions if not each.deployment.has_lost_workers]
    if len(versions) < len(offers) and not any(map(_is_full, versions)):
        serving.append(offers[len(versions)])
    if not serving:
        return ServiceUse(max(versions, key=lambda each: (each.deployment.use.vacant_since_ms, _is_full(each))))
    in_use = next(filter(_is_full, serving), serving[-1])
    newer = takewhile(lambda each: each is not in_use, serving)
    return ServiceUse(in_use, next((each for each in newer if each.deployment.use.share), None))


def _is_full(offer: RegisteredService) -> bool:
    return offer.deployment.use.share >= FULL_SHARE


def is_replaced(deployment: Deployment, uses: dict[str, ServiceUse]) -> bool:
    """Return whether a version has lost its workers, and its app goes on without it.

    Services that only this version offers do not prevent that if a version in use offers nothing but some of its
    services: a release has dropped them, or the release that added them was rolled back. If that version has further
    services, the two may be different apps that share one, and this app may just be scaled to zero.
    """
    if not deployment.has_lost_workers or deployment.use.choice is OperatorChoice.ROLLBACK:
        return False
    names = {service.name for service in deployment.services}
    in_use = [uses[name].in_use.deployment for name in names]
    others = [each for each in in_use if each.id != deployment.id]
    if len(others) == len(in_use) or renaming_version(deployment, uses) is not None:
        return True
    return any(
        not each.has_lost_workers and names.issuperset(service.name for service in each.services) for each in others
    )


def stores_of(deployment: Deployment) -> dict[str, str]:
    """Return the id of each service's database, if its workers have named one."""
    pairs = deployment.metadata if version_at(deployment.address) is not None else ()
    return {key.removeprefix(STORE_METADATA): store for key, store in pairs if key.startswith(STORE_METADATA)}


def has_renamed(new: Deployment, old: Deployment) -> bool:
    """Return whether ``new`` serves one of the databases of ``old`` under a name that ``old`` lacks."""
    before = stores_of(old) if old.namespace == new.namespace else {}
    return any(store in before.values() and service not in before for service, store in stores_of(new).items())


def renaming_version(old: Deployment, uses: dict[str, ServiceUse]) -> Deployment | None:
    """Return a running version in use that has renamed a service of ``old``."""
    in_use = (use.in_use.deployment for use in uses.values()) if stores_of(old) else ()
    return next((each for each in in_use if not each.has_lost_workers and has_renamed(each, old)), None)
