"""What a caller sees of the audit log, in listings and in SQL alike."""

from __future__ import annotations

from holdfast_cluster.core.security.caller import Caller
from holdfast_partition_processor.model.operations.audit import WHOLE_CLUSTER, whole_namespace
from holdfast_proto.names.namespaces import namespace_of


def may_read_record(reader: Caller, author: str, service: str) -> bool:
    """Return whether a request may see a record, given the record's ``caller`` and stored ``service``."""
    allowed = reader.with_payloads()
    if allowed is None or namespace_of(service) != allowed.namespace:
        return False
    if author == allowed.name or (allowed.label and is_labelled(author, allowed.name)):
        return True
    return allowed.reaches_cluster if service == WHOLE_CLUSTER else allowed.covers(service)


def is_labelled(author: str, name: str) -> bool:
    """Return whether a record's ``caller`` is this name with any label; see `Caller.audit_name`."""
    return author.startswith(f"{name} (")


def single_service(service: str) -> str:
    """Return a record's stored ``service`` if it names one, or else an empty string."""
    return "" if service == whole_namespace(namespace_of(service)) else service
