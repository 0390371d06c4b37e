"""What a checkpoint carries over about updates, so that a late one does not count for the next stage.

That is the validators' variables, as far as JSON can hold them. For the rest, each validator is also asked beforehand
about a repeat of the accepted updates, which is a second click if it refuses that.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

import msgspec

from holdfast_proto import protocol_pb2 as pb

REPEATS_MAX = 100
"""How many of the latest accepted updates a checkpoint remembers. Each costs it a call of the validator."""
FAILURE_BYTES_MAX = 512
"""A longer refusal is replaced, which limits what the verdicts add to a checkpoint."""


class Verdicts(msgspec.Struct, omit_defaults=True):
    refusals: dict[str, dict[str, bytes]] = {}
    """The Failure for a repeat, by the update's name and the digest of its arguments."""
    late: list[str] = []
    """The markers of the waiting updates that are late."""
    variables: dict[str, list[str]] = {}
    """The result of `encode_latest`."""

    @classmethod
    def decode(cls, encoded: bytes) -> Verdicts:
        return msgspec.json.decode(encoded, type=cls)

    def encode(self) -> bytes:
        return msgspec.json.encode(self) if self.refusals or self.late or self.variables else b""

    def refuse_repeats(self, signal: pb.Notification, failure: pb.Failure) -> None:
        if failure.ByteSize() > FAILURE_BYTES_MAX:
            failure = pb.Failure(code=failure.code, message=f"the validator of {signal.update.handler} refused it")
        self.refusals.setdefault(signal.update.handler, {})[_digest(signal)] = failure.SerializeToString()

    def refusal_of(self, signal: pb.Notification) -> pb.Failure | None:
        refusals = self.refusals.get(signal.update.handler)
        failure = refusals.get(_digest(signal)) if refusals else None
        return None if failure is None else pb.Failure.FromString(failure)


def updates_in(notifications: Iterable[object]) -> list[pb.Notification]:
    """Return those that will enter the queue of updates."""
    queued = list(notifications)  # The event loop may append while a `def` handler runs.
    signals = [each for each in queued if isinstance(each, pb.Notification) and each.HasField("update")]
    return [each for each in signals if not each.update.withdraws]


def _digest(signal: pb.Notification) -> str:
    return blake2b(signal.value.content, digest_size=16).hexdigest()
