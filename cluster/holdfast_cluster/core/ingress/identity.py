"""The identity that a client gives a call, so that it can repeat the call through any node.

Every node derives the same invocation id from it, or for a call with a key the same token. The partition then
recognises the repetition, as it does one that an ingress sends to a new leader.

The id also decides the partition, so the client chooses that too. A node that chose by its own catalog might send the
repetition elsewhere after a release has changed the handler's limits. Nodes only suggest partition keys, in their
responses, and refuse a first attempt with `Misplaced` if it belongs in one particular partition.
"""

from __future__ import annotations

from hashlib import blake2b

import msgspec

from holdfast_cluster.core.ingress.id_generator import RANDOM_BYTES
from holdfast_cluster.core.routing.ingress_error import IngressError, bad_request
from holdfast_partition_processor.model.command import Target
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES, UUID_BYTES
from holdfast_proto import ingress_pb2 as pb
from holdfast_proto.features.refusals import NOTHING_STARTED


class Misplaced(IngressError):
    """The call was not started, and must be sent again with ``partition_key``."""

    def __init__(self, partition_key: bytes) -> None:
        super().__init__(307, f"send this call with the suggested partition key{NOTHING_STARTED}")
        self.partition_key = partition_key


class Identity(msgspec.Struct, frozen=True, gc=False):
    """A checked `pb.CallIdentity`."""

    partition_key: bytes
    unique: bytes
    """Takes the place of the unique part of a generated id."""
    is_placed: bool
    age_seconds: float
    can_move: bool = False


def identity_of(given: pb.CallIdentity, target: Target) -> Identity:
    """Bind a client's identity to the target, whose name includes the namespace. Raises IngressError 400.

    The hash keeps a client from choosing the id of another's invocation. The time stays, so that ids sort by it.
    """
    token, partition_key = given.token, given.partition_key
    if len(token) != UUID_BYTES or len(partition_key) != PARTITION_KEY_BYTES:
        raise bad_request(f"an identity has a token of {UUID_BYTES} bytes and a partition key of {PARTITION_KEY_BYTES}")
    bound = token + f"{target.service}/{target.handler}/{target.key or ''}".encode()
    unique = token[:-RANDOM_BYTES] + blake2b(bound, digest_size=RANDOM_BYTES).digest()
    age_ms = given.age_ms
    return Identity(partition_key, unique, bool(age_ms) or given.is_placed, age_ms / 1000, given.can_move)
