"""Warns when a Kafka subscription does not continue at the position of a consumer group that its owner may mean.

These are only warnings: a second subscription of a topic needs a new group, and so does one that is to read it again.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from holdfast_cluster.core.config.kafka_subscription import GROUP, Subscription
from holdfast_proto import admin_pb2 as pb

GROUPS_NAMED_MAX = 5


def group_warnings(
    subscription: Subscription, cluster: Mapping[str, str], others: Sequence[pb.KafkaGroup]
) -> Iterator[str]:
    """``others`` have read the topic, and the furthest comes first. Pass none if the subscription has read it too."""
    group = subscription.group
    if group != subscription.default_group:  # A group that was chosen is suspect only if it replaces another.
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
        yield (
            f"the group {group!r} is new, and its topic has been read by {named}. If this subscription replaces an "
            f"earlier one, it may skip or repeat records. {_advice(others[0].id)}"
        )


def _advice(group: str) -> str:
    return (
        f'To continue where {group!r} stopped, set "{GROUP}" = "{group}" in the options of the subscription; see '
        "docs/integrations/kafka.md#a-subscription-has-a-new-consumer-group"
    )
