"""Resolves the calls, sends and workflow signals of handlers. The functions raise CatalogError."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from holdfast_partition_processor.catalog.catalog import (
    Catalog,
    CatalogError,
    FlowRefused,
    IdempotencyKeyRefused,
    UnknownHandler,
    UnknownService,
    check_idempotency_key_size,
    check_key_size,
)
from holdfast_partition_processor.catalog.flow_rules import LIMIT_KEY_HEADER, SCOPE_HEADER
from holdfast_partition_processor.catalog.flow_templates import CallFlowOptions
from holdfast_partition_processor.catalog.limit_owners import check_exported_call
from holdfast_partition_processor.model.command import Deployment, HandlerType, ResolvedCall, Target
from holdfast_partition_processor.model.features.scope import within
from holdfast_partition_processor.model.features.stand_in import SIGNAL_HANDLER, MessageKind, StandIn
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.workflow_messages import START_HEADER
from holdfast_proto.names.namespaces import local_name, namespace_of, resolve_reference, without_prefixes
from holdfast_proto.names.services import BadName, check_handler_name, check_service_name
from holdfast_proto.values.declarations import Written

NOT_DEPLOYED = (UnknownService, UnknownHandler)
"""The errors that a deployment or an export may end. The others are faults of the call."""


def for_sender(
    catalog: Catalog,
    call: ResolvedCall,
    namespace: str,
    sender: Deployment | None,
    headers: Iterable[pb.Header],
    written: Written,
) -> ResolvedCall:
    """Check a call that may come from another namespace, and add the version and what its sender has written."""
    if (call.flow or call.start) and call.target.namespace != namespace:
        check_exported_call(catalog, call, headers)
    sender = sender or catalog.resolve(call.target.service, call.target.handler).deployment
    versions_differ = catalog.ramps or catalog.varying_inputs or catalog.newer_fields
    if versions_differ and catalog.keeps_call(sender, call.target):
        call = replace(call, deployment=sender.id)
    return catalog.as_written(sender, call, written)


def signal_of(
    catalog: Catalog,
    namespace: str,
    sender: Deployment | None,
    reference: str,
    key: str,
    headers: Sequence[pb.Header],
    start_declaration: str,
) -> ResolvedCall:
    """Resolve the run that a signal is for, and the call that starts it, if the signal does."""
    workflow = catalog.service_for(namespace, reference)
    try:
        handler = catalog.main_handler(workflow)
    except UnknownHandler as error:  # The service is deployed, and is of another kind.
        raise CatalogError(error.message) from None
    call = catalog.call(workflow, handler, key, idempotency_key=None)
    if any(header.key == START_HEADER for header in headers):
        call = replace(call, start=catalog.start_of(workflow, key, headers))
    return for_sender(catalog, call, namespace, sender, headers, Written(start_declaration=start_declaration))


def provisional_call(
    catalog: Catalog, namespace: str, message: pb.CallCommandMessage | pb.OneWayCallCommandMessage, stand_in: StandIn
) -> ResolvedCall:
    """Check what can be checked of a call whose handler is unknown, and resolve it for a stand-in."""
    _check_name("handler", message.handler_name)
    key = within(message.scope, message.key) if message.key else None
    target = _provisional_target(namespace, message.service_name, message.handler_name, key)
    has_idempotency_key = message.HasField("idempotency_key")
    if has_idempotency_key:
        check_idempotency_key_size(target.local_path, within(message.scope, message.idempotency_key))
    headers = {header.key.lower(): header.value for header in message.headers}
    if message.scope or message.limit_key:
        headers |= {SCOPE_HEADER: message.scope, LIMIT_KEY_HEADER: message.limit_key}
    call = replace(_provisional(catalog, target, has_idempotency_key, headers), stand_in=stand_in)
    if message.is_workflow_run and key and target.namespace == namespace:  # It must not take another namespace's key.
        run = replace(target, type=HandlerType.WORKFLOW_RUN)
        return replace(call, target=run, completion_retention_ms=catalog.defaults.workflow_completion_retention_ms)
    return call


def provisional_record(
    catalog: Catalog, service: str, handler: str, key: str, idempotency_key: str | None, headers: Mapping[str, str]
) -> ResolvedCall:
    """Do the same for a producer's record, whose ``service`` is a stored name. The caller adds the `StandIn`."""
    _check_name("service", local_name(service))
    _check_name("handler", handler)
    check_key_size(service, key)
    target = Target.provisional(service, handler, key or None)
    if idempotency_key == "":
        raise IdempotencyKeyRefused(f"the idempotency key of the call to {target.local_path} is empty")
    check_idempotency_key_size(target.local_path, idempotency_key or "")
    return _provisional(catalog, target, idempotency_key is not None, headers)


def _provisional(
    catalog: Catalog, target: Target, has_idempotency_key: bool, headers: Mapping[str, str]
) -> ResolvedCall:
    flow = catalog.flow(None, CallFlowOptions(target.key, b"", lambda: headers, target.namespace), has_headers=True)
    completion_ms = catalog.defaults.idempotency_retention_ms if has_idempotency_key else 0
    return ResolvedCall(target, completion_ms, catalog.defaults.journal_retention_ms, flow=flow)


def provisional_signal(namespace: str, message: pb.SignalWorkflowCommandMessage, sender: Deployment) -> ResolvedCall:
    """Do the same for a signal whose workflow is unknown."""
    if not message.key:
        raise FlowRefused("a signal must name the key of its workflow")
    target = _provisional_target(namespace, message.service_name, SIGNAL_HANDLER, message.key)
    stand_in = StandIn(MessageKind.SIGNAL, deployment=sender.id, start_declaration=message.start_declaration)
    return ResolvedCall(target, stand_in=stand_in)


def _provisional_target(namespace: str, reference: str, handler: str, key: str | None) -> Target:
    service = resolve_reference(namespace, reference)
    _check_name("service", local_name(service))
    if key is not None:
        check_key_size(service, key)
    return Target.provisional(service, handler, key)


def _check_name(what: str, name: str) -> None:
    try:
        (check_service_name if what == "service" else check_handler_name)(name)
    except BadName as error:
        raise CatalogError(f"no deployment can have this {what}: its name {error}") from None


def accepted_call(
    catalog: Catalog, stand_in: StandIn, service: str, target: Target, idempotency_key: str | None
) -> ResolvedCall:
    """Resolve the call of a stand-in with this ``target``, without its limits. ``service`` is the one that it means."""
    is_run = catalog.resolve(service, target.handler).handler.type is HandlerType.WORKFLOW_RUN
    key = "" if stand_in.is_restate and target.key is None else target.key
    return catalog.call(
        service, target.handler, key, None if is_run and stand_in.is_restate else idempotency_key, stand_in.is_restate
    )


def absence_of(catalog: Catalog, service: str, handler: str) -> str:
    """Say what is missing for a stand-in with these names, and suggest a similar name. Empty if nothing is.

    It tells the stand-in's namespace nothing about the services of another.
    """
    named = None if handler == SIGNAL_HANDLER else handler
    try:
        meant = catalog.service_for(namespace_of(service), local_name(service), named)
        catalog.resolve(meant, named or catalog.main_handler(meant))
    except NOT_DEPLOYED as error:
        return without_prefixes(error.message)
    return ""
