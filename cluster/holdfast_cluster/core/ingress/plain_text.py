"""Refuses a request that has ``lacks_codec`` if it would store a value for a service with a codec.

Only the Python clients set that field. Other senders, such as curl, can't use a codec, and are served.
"""

from __future__ import annotations

from holdfast_cluster.core.routing.ingress_error import IngressError
from holdfast_partition_processor.catalog.catalog import Catalog, ResolvedHandler
from holdfast_partition_processor.catalog.codecs import has_codec
from holdfast_proto.features.refusals import Reason
from holdfast_proto.names.namespaces import local_name, namespace_of

_NO_VALUE = (b"", b"null", b"{}")


def check_call(callee: ResolvedHandler, body: bytes) -> None:
    """Raise IngressError 400 if the call's input needs a codec."""
    if has_codec(callee.deployment) and body not in _NO_VALUE:
        raise _refusal(callee.service.name)


def may_need_codec(catalog: Catalog, value: bytes) -> bool:
    """Return whether it is worth finding out which service receives a message."""
    return value not in _NO_VALUE and bool(catalog.services_with_codec)


def check_message(catalog: Catalog, service: str) -> None:
    """Raise IngressError 400 if the value of a signal or an awakeable for this service needs a codec."""
    if service in catalog.services_with_codec:
        raise _refusal(service)


def check_event(catalog: Catalog, event: str, value: bytes) -> None:
    """Raise IngressError 400 if a subscriber has a codec, or if every service that could wait for the event has one."""
    if not may_need_codec(catalog, value):
        return
    for service, _ in catalog.subscribers.get(event, ()):
        check_message(catalog, service)
    services = [name for name in catalog.services if namespace_of(name) == namespace_of(event)]
    if services and catalog.services_with_codec.issuperset(services):
        raise _refusal(services[0])


def _refusal(service: str) -> IngressError:
    return IngressError(
        400,
        f"{local_name(service)} has a codec, but this client has none, so nodes would store its values as plain text. "
        "Pass the app's codec, as in SyncClient(codec=...) or, for a task, Service(..., client=SyncClient(codec=...)). "
        "To send plain text on purpose, pass codec=holdfast.codec.PLAINTEXT",
        reason=Reason.NEEDS_CODEC,
    )
