"""Decides what happens when a Kafka subscription has a new consumer group, and others have read its topic.

A default group changes with the handler's name, or with the subscription's id, and would then skip or repeat records.
So it waits while another group has lost its subscription. It can't take that group's position unasked: the other
subscription may only be stopped, or the new one may have another purpose. A group that was chosen only gets a warning.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence

from holdfast_cluster.core.config.kafka_subscription import GROUP, Subscription
from holdfast_proto import admin_pb2 as pb

GROUPS_NAMED_MAX = 5
OVERLAP_MS = 3_000
"""Another reader counts as running if it still reports this long after the new one began to ask. An earlier report may
be the last of a process that was killed or is being replaced."""
GUIDE = "docs/integrations/kafka.md#a-subscription-has-a-new-consumer-group"


def lost_groups(
    subscription: Subscription, planned: Collection[Subscription], others: Sequence[pb.KafkaGroup], waited_ms: float
) -> list[pb.KafkaGroup]:
    """Return those of the topic's other groups for which a subscription waits.

    ``planned`` are the subscriptions that its reader knows, and ``waited_ms`` is the time since that first asked.
    """
    if subscription.has_chosen_group:
        return []
    kept = {(each.topic, each.group) for each in planned}
    return [
        each
        for each in others
        if not each.is_unread
        and (each.source.rpartition("/")[2], each.id) not in kept
        and not (each.HasField("silent_ms") and waited_ms - each.silent_ms >= OVERLAP_MS)
    ]


def reason_to_wait(subscription: Subscription, lost: Sequence[pb.KafkaGroup]) -> str:
    choices = " or ".join(f'"{each.id}"' for each in lost[:GROUPS_NAMED_MAX])
    return (
        "its group is new, and an earlier group of its topic has lost its subscription. To continue where that one "
        f'stopped, set "{GROUP}" = {choices} in the options of this subscription. To start anew, set "{GROUP}" = '
        f'"{subscription.group}"; see {GUIDE}'
    )


def reason_not_to_share(subscription: Subscription, holder: str) -> str:
    return (
        f"another namespace reads its topic in the group {subscription.group!r}, so each would get only some of the "
        f'records. Give this subscription a "{GROUP}" of its own. To move the group here instead, stop the readers '
        f"of the other namespace, and run `holdfast sources forget {shlex.quote(holder)}` in that namespace"
    )


def group_warnings(
    subscription: Subscription, cluster: Mapping[str, str], others: Sequence[pb.KafkaGroup]
) -> Iterator[str]:
    """``others`` have read the topic, and the furthest comes first. Pass none if the subscription has read it too."""
    group = subscription.group
    if subscription.has_chosen_group:  # A group that was chosen is suspect only if it replaces another.
        others = [
            each for each in others if each.id == subscription.default_group or each.sink == str(subscription.sink)
        ]
    elif cluster.get(GROUP, group) != group:
        yield (
            f"the {GROUP} {cluster[GROUP]!r} of the cluster {subscription.cluster!r} is not used, and the subscription "
            f"reads in the group {group!r}. {_advice(cluster[GROUP])}"
        )
    if others:
        named = ", ".join(
            f"{each.id!r} ({each.source}{each.sink and f' into {each.sink}'})" for each in others[:GROUPS_NAMED_MAX]
        )
        effect = "it may skip or repeat records" if subscription.has_chosen_group else "readers wait for your decision"
        yield (
            f"the group {group!r} is new, and its topic has been read by {named}. If this subscription replaces an "
            f"earlier one, {effect}. {_advice(others[0].id)}"
        )


def _advice(group: str) -> str:
    return (
        f'To continue where {group!r} stopped, set "{GROUP}" = "{group}" in the options of the subscription; '
        f"see {GUIDE}"
    )
