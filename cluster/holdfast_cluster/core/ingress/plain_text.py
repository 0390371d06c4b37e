"""Refuses a client's value if the client and the service that gets it disagree about having a codec.

Plain text would be a leak, and an encoded value could not be read. Only the Python clients set ``lacks_codec``. Other
senders of plain text, such as curl, can't use a codec, and are served.
"""

from __future__ import annotations

from collections.abc import Iterable

from holdfast_cluster.core.routing.ingress_error import IngressError, needs_codec
from holdfast_partition_processor.catalog.catalog import Catalog, ResolvedHandler
from holdfast_partition_processor.catalog.codecs import has_codec
from holdfast_partition_processor.model.features.event import Audience
from holdfast_proto.journal.framing import CODEC_MARK
from holdfast_proto.names.namespaces import local_name, namespace_of

_NO_VALUE = (b"", b"null", b"{}")


def check_call(catalog: Catalog, callee: ResolvedHandler, body: bytes, lacks_codec: bool) -> None:
    """Raise IngressError 400 if the call's input needs a codec, or has one in vain."""
    if lacks_codec:
        if has_codec(callee.deployment) and body not in _NO_VALUE:
            raise needs_codec(callee.service.name)
    elif body.startswith(CODEC_MARK) and callee.service.name in catalog.services_without_codec:
        raise _has_no_codec(callee.service.name)


def refusing_services(catalog: Catalog, value: bytes, lacks_codec: bool) -> frozenset[str]:
    """Return the services that must not get this value. If there are none, its recipient need not be looked up."""
    if lacks_codec:
        return frozenset() if value in _NO_VALUE else catalog.services_with_codec
    return catalog.services_without_codec if value.startswith(CODEC_MARK) else frozenset()


def check_message(catalog: Catalog, refusing: frozenset[str], service: str) -> None:
    """Raise IngressError 400 if the recipient of a message is one of its `refusing_services`."""
    if service in refusing:
        raise needs_codec(service) if service in catalog.services_with_codec else _has_no_codec(service)


def check_event(
    catalog: Catalog, event: str, value: bytes, *, lacks_codec: bool, audience: Audience, readers: Iterable[str]
) -> bool:
    """Raise IngressError 400 if a service that gets the event refuses it. ``readers`` subscribe to its value.

    If a reader has no codec, the event can't be encoded, and its subscribers alone decide. Without readers it is meant
    for waits, which nobody declares. So it is refused here only if all services that it may reach have a codec.
    Otherwise this returns True, and the topic's leader checks the open waits.
    """
    refusing, recipients = refusing_services(catalog, value, lacks_codec), list(readers)
    is_for_waits = lacks_codec and bool(refusing) and not recipients
    if is_for_waits:
        neighbours = (each for each in catalog.services if namespace_of(each) == namespace_of(event))
        reached = sorted(each for each in neighbours if audience.includes(each, is_private=False))
        recipients = reached if refusing.issuperset(reached) else []
    if lacks_codec:
        recipients += (service for service, _ in catalog.subscribers.get(event, ()))
    for service in recipients:
        check_message(catalog, refusing, service)
    return is_for_waits


def _has_no_codec(service: str) -> IngressError:
    return IngressError(
        400,
        f"{local_name(service)} has no codec, so it could not read what this client has encoded. Use a client without "
        "a codec for it, or give its app the codec and register it again",
    )
