"""Converts a client's event into a command, and the command's reply into the client's receipt.

An event reaches only handlers that its publisher could call. If a subscriber is not among them, the event is refused,
since it would otherwise be acknowledged without reaching all. Waits come and go, so the topic filters those.
"""

from __future__ import annotations

import msgspec

from holdfast_cluster.core.ingress import plain_text
from holdfast_cluster.core.ingress.payloads import check_digest, check_input
from holdfast_cluster.core.ingress.requests import IngressRequest, OutstandingRequests
from holdfast_cluster.core.routing import ingress_error
from holdfast_cluster.core.routing.ingress_error import IngressError, bad_request
from holdfast_cluster.core.routing.messages import Answer, Replied, Submit
from holdfast_cluster.core.security.caller import ANONYMOUS, Caller
from holdfast_partition_processor.catalog.catalog import IDEMPOTENCY_KEY_BYTES_MAX, Catalog, CatalogError
from holdfast_partition_processor.catalog.flow_rules import headers_of
from holdfast_partition_processor.catalog.limit_owners import forbidden_use
from holdfast_partition_processor.model.action import Outcome
from holdfast_partition_processor.model.command import PublishEvent, Subscriber
from holdfast_partition_processor.model.features.event import Audience
from holdfast_partition_processor.model.ids import event_id, topic_id
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features import events
from holdfast_proto.journal.framing import SIZE_ADVICE
from holdfast_proto.names.namespaces import qualify
from holdfast_proto.values.bodies import digest_of
from holdfast_proto.values.declarations import DECLARATION_CHARACTERS_MAX

TOKEN_BYTES_MAX = 64


class Event(msgspec.Struct, frozen=True):
    """An event as a client has sent it. ``headers`` come from `InputHeaders`; ingress.proto explains the last four."""

    name: str
    key: str
    value: bytes
    headers: bytes
    idempotency_key: str | None
    retention_ms: int | None
    token: bytes = b""
    sorted_digest: bytes = b""
    lacks_codec: bool = False
    value_declaration: str = ""

    @property
    def is_encoded(self) -> bool:
        return events.CODED_HEADER in headers_of(self.headers)()

    def check(self) -> None:
        """Raise IngressError 400 or 413."""
        try:
            events.check_name(self.name)
            events.check_key(self.name, self.key)
            if self.retention_ms is not None:
                events.check_retention(self.name, self.retention_ms)
        except events.BadEvent as error:
            raise bad_request(str(error)) from None
        try:
            events.check_size(self.name, len(self.value), may_be_encoded=self.is_encoded)
        except events.BadEvent as error:
            raise IngressError(413, f"{error}; {SIZE_ADVICE}") from None
        if self.idempotency_key is not None and not 0 < len(self.idempotency_key.encode()) <= IDEMPOTENCY_KEY_BYTES_MAX:
            raise bad_request(f"an idempotency key has 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
        if len(self.token) > TOKEN_BYTES_MAX:
            raise bad_request(f"a token has at most {TOKEN_BYTES_MAX} bytes")
        check_digest(self.sorted_digest)


def question_for(event: Event, catalog: Catalog, caller: Caller, fresh: bytes) -> Submit:
    """Return the question that publishes an event. ``fresh`` are unique bytes. Raises IngressError."""
    name = qualify(caller.namespace, event.name)
    topic, token = topic_id(name, event.key), event.token or fresh
    if not all(caller.covers(service) for service, _ in catalog.subscribers.get(name, ())):
        raise IngressError(403, caller.needs_all_services(f"the event {event.name}, which other services handle,"))
    try:
        headers = pb.InputCommandMessage.FromString(event.headers).headers
        subscribers = tuple(catalog.subscribers_of(name, event.key, event.value, headers))
    except CatalogError as error:
        raise ingress_error.from_catalog(error) from None
    audience = Audience(includes_private=False, services=caller.services)
    readers = (each.target.service for each in subscribers if each.takes_value)
    is_plain = plain_text.check_event(
        catalog, name, event.value, lacks_codec=event.lacks_codec, audience=audience, readers=readers
    )
    for subscriber in subscribers:
        _check_subscriber(event, catalog, caller, subscriber)
    command = PublishEvent(
        id=topic,
        name=name,
        key=event.key,
        event_id=event_id(topic, caller.services, token if event.idempotency_key is None else event.idempotency_key),
        value=event.value,
        headers=event.headers,
        subscribers=subscribers,
        audience=audience,
        retention_ms=event.retention_ms or events.RETENTION_MS,
        may_repeat=True,
        token=token,
        caller="" if caller.name == ANONYMOUS else caller.name,
        digest=b"" if event.is_encoded else event.sorted_digest or digest_of(event.value),  # Ciphertexts always differ.
        declaration=event.value_declaration if len(event.value_declaration) <= DECLARATION_CHARACTERS_MAX else "",
    )
    return Submit(command, is_plain_event=is_plain)


def _check_subscriber(event: Event, catalog: Catalog, caller: Caller, subscriber: Subscriber) -> None:
    """Raise IngressError if the client could not make this call itself."""
    resolved, name = catalog.resolve(subscriber.target.service, subscriber.target.handler), subscriber.name
    if resolved.settings.ingress_private:
        raise ingress_error.only_for_handlers(name, f"publish {event.name}, to which it subscribes")
    rule = resolved.handler.input
    if rule.content_type is not None:
        check_input(rule, f"{name}, which subscribes to {event.name},", rule.content_type, event.value)
    if subscriber.flow is not None and caller.services is not None:
        what = forbidden_use(catalog, caller.services, subscriber.flow, headers_of(event.headers)())
        if what is not None:
            raise IngressError(403, caller.needs_all_services(what))


class PublishRequest(IngressRequest):
    """A request that waits until an event is durable. Its ``id`` is the topic's."""

    def __init__(self, outstanding: OutstandingRequests, event: Event) -> None:
        super().__init__(outstanding)
        self.has_idempotency_key = event.idempotency_key is not None or bool(event.token)

    def may_repeat(self) -> bool:
        return self.has_idempotency_key

    def on_published(self, receipt: events.Receipt) -> None:
        raise NotImplementedError

    def on_failed(self, error: IngressError) -> None:
        raise NotImplementedError

    def on_answer(self, answer: Answer) -> None:
        assert isinstance(answer, Replied), answer
        if answer.outcome is Outcome.DONE:
            self.on_published(msgspec.json.decode(answer.detail, type=events.Receipt))
        elif answer.outcome is Outcome.CONFLICT:
            message = "this idempotency key was used before, with another value; nothing was published"
            self.on_failed(IngressError(422, message))
        else:
            self.on_failed(IngressError(403, f"{answer.detail}; nothing was published"))

    def on_refused(self, error: IngressError) -> None:
        """An error that names an invocation means that the outcome is unknown. The topic's id is of no use for that."""
        if error.invocation_id is not None:
            message = "the event may have been published or not; with an idempotency key it is safe to repeat"
            error = IngressError(error.code, message, retry_after_seconds=error.retry_after_seconds)
        self.on_failed(error)
