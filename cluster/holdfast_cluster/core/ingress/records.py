"""Turns a producer's record into a call, or into a stand-in if it asks to wait for code that is not deployed.

A stand-in keeps the record and the limits of its sender's token. When the handler is deployed, the partition's leader
passes it to `resolve_stand_in`, so the record is checked and converted by the same code as if it had just arrived.

A stand-in's id has the partition key that its call would have. So a record that is sent again after the deployment
reaches the partition that recognises it.
"""

from __future__ import annotations

from holdfast_cluster.core.ingress import plain_text
from holdfast_cluster.core.ingress.id_generator import UNIQUE
from holdfast_cluster.core.ingress.ingress import Ingress
from holdfast_cluster.core.ingress.payloads import call_attributes, of_grpc, record_as_json
from holdfast_cluster.core.routing.ingress_error import IngressError, Unregistered, from_catalog
from holdfast_cluster.core.security.caller import ANONYMOUS, ANYONE, Caller
from holdfast_partition_processor.catalog import handler_calls
from holdfast_partition_processor.catalog.catalog import CatalogError
from holdfast_partition_processor.machine.stand_ins.messages import provisional_flow
from holdfast_partition_processor.model.cluster.release import STAND_INS_FORMAT
from holdfast_partition_processor.model.command import Failure, Invoke
from holdfast_partition_processor.model.features.stand_in import MessageKind, StandIn
from holdfast_partition_processor.model.ids import invocation_id_of
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto import protocol_pb2 as protocol
from holdfast_proto.names.namespaces import local_name, qualify
from holdfast_proto.values.declarations import SEPARATOR


def call_of(ingress: Ingress, caller: Caller, record: pb.IngestRecord, fresh: bytes) -> Invoke:
    """Return the call that a record makes. ``fresh`` comes from `record_fresh_id`. Raises IngressError."""
    target = record.target
    service = ingress.service_for(caller, target.service)
    callee = ingress.callee(service, target.handler, target.key if target.HasField("key") else None)
    if caller is not ANYONE:
        callee = callee.for_caller(caller)
    if record.lacks_codec:
        plain_text.check_call(ingress.catalog, callee.resolved, record.body, lacks_codec=True)
    callee = callee.written_for(record.written_for)
    wanted = callee.resolved.handler.input.content_type
    headers, body = record_as_json(_headers_of(record), record.body, wanted)
    content_type, key = headers.get("content-type", wanted), _idempotency_key_of(record)
    return ingress.ingested(callee, of_grpc(headers.items()), content_type, body, fresh, key, record.execute_at_ms)


def call_or_stand_in(ingress: Ingress, caller: Caller, record: pb.IngestRecord, fresh: bytes) -> Invoke:
    """Like `call_of`, but return a stand-in if the record may wait for its handler."""
    try:
        return call_of(ingress, caller, record, fresh)
    except Unregistered:
        if not record.waits_for_code or ingress.catalog.flows.format < STAND_INS_FORMAT:
            raise
    return _stand_in_for(ingress, caller, record, fresh)


def _stand_in_for(ingress: Ingress, caller: Caller, record: pb.IngestRecord, fresh: bytes) -> Invoke:
    """Check what can be checked of a record whose handler is unknown. Raises IngressError."""
    stand_in = StandIn(MessageKind.RECORD, stamp=ingress.next_stamp(), client=caller.name, services=caller.services)
    headers, key, target = _headers_of(record), _idempotency_key_of(record), record.target
    service = qualify(caller.namespace, target.service)
    try:
        call = handler_calls.provisional_record(ingress.catalog, service, target.handler, target.key, key, headers)
    except CatalogError as error:
        raise from_catalog(error) from None
    kept = protocol.InputCommandMessage(value=protocol.Value(content=record.body))
    if SEPARATOR in record.written_for:
        kept.declaration = record.written_for
    else:
        kept.shape = record.written_for
    encoded_headers = of_grpc(headers.items())
    entry = encoded_headers + kept.SerializeToString()
    ingress.check_size(len(record.body), len(entry), "the headers")
    ingress.check_start(record.execute_at_ms)
    ingress.router.announce(len(entry))
    return Invoke(
        id=invocation_id_of(call.target, key, fresh),
        target=call.target,
        input=entry,
        by_id=b"" if key is None else fresh[UNIQUE],
        idempotency_key=key,
        execute_at_ms=record.execute_at_ms,
        completion_retention_ms=call.completion_retention_ms,
        journal_retention_ms=call.journal_retention_ms,
        flow=provisional_flow(call.flow),
        attributes=call_attributes(encoded_headers),
        caller="" if caller.name == ANONYMOUS and caller.services is None else caller.name,
        stand_in=stand_in,
    )


def resolve_stand_in(ingress: Ingress, row: Invocation, stand_in: StandIn, entry: bytes) -> Invoke | Failure:
    """Implements `RecordResolver`."""
    kept, target = protocol.InputCommandMessage.FromString(entry), row.target
    record = pb.IngestRecord(
        target=pb.Target(service=local_name(target.service), handler=target.handler, key=target.key),
        body=kept.value.content,
        headers={header.key: header.value for header in kept.headers},
        idempotency_key=row.idempotency_key,
        execute_at_ms=row.execute_at_ms,
        written_for=kept.declaration or kept.shape,
    )
    try:
        return call_of(ingress, Caller(stand_in.client, stand_in.services, namespace=target.namespace), record, row.id)
    except IngressError as error:
        return Failure(error.code, error.message)


def _headers_of(record: pb.IngestRecord) -> dict[str, str]:
    return {name.lower(): value for name, value in record.headers.items()}


def _idempotency_key_of(record: pb.IngestRecord) -> str | None:
    return record.idempotency_key if record.HasField("idempotency_key") else None
