"""Translates between the local names in admin messages and the stored names with which operations work.

A field is declared as ``field`` for all messages, or as ``Message.field``, which takes precedence. Where namespaces are
in use, a request with an undeclared text field is refused, because it might name something of another namespace. In a
response, an undeclared field is taken for a sentence of the node, and loses the prefix wherever it occurs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import copy
from enum import Enum, auto
from typing import Any, TypeVar

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from holdfast_cluster.core.routing.admin_error import Forbidden
from holdfast_proto.names.namespaces import SEPARATOR, local_text, qualify, reference_to
from holdfast_proto.notation.text import with_namespace_option

M = TypeVar("M", bound=Message)


class Text(Enum):
    """What a text field holds."""

    NAME = auto()
    """A name that a namespace owns."""
    TRIMMED_NAME = auto()
    """The same, and the operation ignores blanks around it."""
    VERBATIM = auto()
    """A user's value, an id, or a name that is stored in its local form."""
    SENTENCE = auto()
    """Text of the node that may mention names."""


_DECLARED: Mapping[Text, str] = {
    Text.NAME: """
        service GetServiceRequest.name ServiceManifest.name ServiceRevision.name Invocation.on_failure
        Schedule.name ScheduleRequest.name GetScheduleRequest.name RunScheduleRequest.name Trouble.schedule limit
        previous_version
        SourceReport.name SourceState.name ForgetSourceRequest.name stopped subscription Trouble.source
        KafkaCluster.name KafkaSubscription.id remove_cluster remove_subscription
    """,
    Text.TRIMMED_NAME: "LimitRule.pattern RollBackWorkersRequest.version RampWorkersRequest.version",
    Text.VERBATIM: """
        id ids deployment deployment_id namespace handler key scope idempotency_key page_token method from_step
        SetStepResultRequest.step
        address assume_role reset eager_state description documentation rate statement columns
        JobFilter.service since until search status attribute where caller operation ListCallsRequest.state
        StateEntry.name StateListSummary.name ReadListRequest.name EditStateRequest.version clear clear_lists
        JournalEntry.name marker Wait.name
        LogLine.text content_type cron time_zone Awaited.question answer_schema ServiceExport.to
        process SourceReport.problem topic sequence KafkaSubscription.source sink calling_token
        calling_service KafkaRoute.refused KafkaGroup.source folders declaration kafka_cluster group_holder
    """,
    Text.SENTENCE: "Deployment.address Trouble.address",
}
FIELDS = {name: kind for kind, names in _DECLARED.items() for name in names.split()}
_ADVICE = frozenset({"remedy", "remedy_for_people", "notes", "warning", "warnings", "problem", "message", "waits_for"})
"""The fields in which the node suggests commands. Those must name the namespace, so that they can be copied."""


def kind_of(field: Any) -> Text | None:
    """Return the declaration of the text field with this descriptor."""
    return FIELDS.get(f"{field.containing_type.name}.{field.name}") or FIELDS.get(field.name)


def to_stored(request: M, namespace: str, *, strict: bool) -> M:
    """Return a copy of a request with stored names. With ``strict``, raise Forbidden for an undeclared field."""

    def stored(field: Any, text: str) -> str:
        kind = kind_of(field)
        if kind is None and strict:
            raise Forbidden(f"the field {field.name} can't be used in a cluster with namespaces")
        if kind is Text.TRIMMED_NAME and (namespace or SEPARATOR in text):
            text = text.strip()  # Otherwise a leading blank would hide a forged prefix from `qualify`.
        return qualify(namespace, text) if text and kind in (Text.NAME, Text.TRIMMED_NAME) else text

    translated = copy(request)
    _rewrite(translated, stored)
    return translated


def to_local(response: M, namespace: str) -> M:
    """Return a response with the names that ``namespace`` uses. The argument is left unchanged."""

    def local(field: Any, text: str) -> str:
        if field.name in _ADVICE:
            text = with_namespace_option(text, namespace)
        if SEPARATOR not in text:
            return text
        is_name = kind_of(field) in (Text.NAME, Text.TRIMMED_NAME)
        return reference_to(namespace, text) if is_name else local_text(namespace, text)

    encoded = response.SerializeToString()  # Searching this is much faster than visiting each field.
    if SEPARATOR.encode() not in encoded and not (namespace and b"`holdfast " in encoded):
        return response
    translated = copy(response)
    _rewrite(translated, local)
    return translated


def _rewrite(message: Message, rewritten: Callable[[Any, str], str]) -> None:
    """Replace the texts in a message and in all that it contains, except verbatim ones and those of maps."""
    fields: list[tuple[Any, Any]] = list(message.ListFields())
    for field, value in fields:
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for each in value if field.is_repeated else (value,):
                _rewrite(each, rewritten)
        elif field.type == FieldDescriptor.TYPE_STRING and kind_of(field) is not Text.VERBATIM:
            if field.is_repeated:
                value[:] = [rewritten(field, each) for each in value]
            else:
                setattr(message, field.name, rewritten(field, value))
