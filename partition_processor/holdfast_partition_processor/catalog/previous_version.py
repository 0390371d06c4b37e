"""Finds the *previous version* of a service: the one that may take work which the version in use can't do now.

It was in use before the present one, and still has workers. There is none after an operator has chosen a version, and
one that was rolled back never counts. `invoker.versions.fallback` decides when it gets work.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from holdfast_partition_processor.catalog.in_use import RegisteredService, ServiceUse, offers_of
from holdfast_partition_processor.model.command import Deployment, Handler, HandlerType, OperatorChoice, Service
from holdfast_proto.features.workers import FULL_SHARE, JOURNAL_SHAPE_METADATA, comparable_schema, version_at


def previous_handlers(
    deployments: Iterable[Deployment], uses: Mapping[str, ServiceUse]
) -> Iterator[tuple[str, str, str]]:
    """Yield the deployment id, service and name of each handler whose calls its previous version accepts."""
    for name, offers in offers_of(deployments).items():
        in_use = uses[name].in_use
        if (previous := _previous(offers, in_use.deployment)) is not None:
            for handler in _accepted(in_use.service, previous.service):
                yield previous.deployment.id, name, handler


def _previous(offers: list[RegisteredService], in_use: Deployment) -> RegisteredService | None:
    """``offers`` are in the order in which they last became the newest, latest first."""
    is_chosen = in_use.use.choice is not OperatorChoice.NONE or in_use.use.newest_at_ms >= in_use.created_at_ms
    if is_chosen or version_at(in_use.address) is None:
        return None
    ahead: list[Deployment] = []
    for offer in offers:
        row = offer.deployment
        if version_at(row.address) is None:
            return None
        is_rolled_back = any(each.first_seen_ms < row.first_seen_ms for each in ahead)
        is_older = any(each.id == in_use.id for each in ahead)
        if is_older and row.use.share >= FULL_SHARE and not (row.has_lost_workers or is_rolled_back):
            return offer
        ahead.append(row)
    return None


def _accepted(new: Service, old: Service) -> list[str]:
    """Return the handlers that have the same kind, input and result in both versions.

    A shared handler is left out, since newer code may write the state while it runs. A workflow's run also receives the
    calls of the other handlers, so all of them must be the same. A service that declares a journal shape dispatches on
    its input, as Django's does, so its types don't show what it accepts.
    """
    if JOURNAL_SHAPE_METADATA in dict(new.metadata):
        return []
    before = {handler.name: _signature(handler) for handler in old.handlers}
    same = [handler for handler in new.handlers if before.get(handler.name) == _signature(handler)]
    kinds = {HandlerType.SERVICE, HandlerType.EXCLUSIVE}
    if len(same) == len(new.handlers):
        kinds.add(HandlerType.WORKFLOW_RUN)
    return [handler.name for handler in same if handler.type in kinds]


def _signature(handler: Handler) -> tuple[object, ...]:
    rules = handler.input, handler.output
    return handler.type, *((rule.content_type, rule.required, comparable_schema(rule.json_schema)) for rule in rules)
