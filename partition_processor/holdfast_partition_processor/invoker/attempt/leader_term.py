"""The term that an invoker names to apps, so that they start nothing for a leader that has been replaced.

A leader that is frozen or cut off from its peers goes on opening attempts until it notices. Its commands are never
committed, but a step needs no command to begin.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import NamedTuple


class LeaderTerm(NamedTuple):
    partition: int = 0
    history_start_ms: int = 0
    number: int = 0  # 0 is not compared with any other

    def log_at(self, deployment_id: str) -> int:
        """Return `Open.log`. An endpoint may serve several clusters, also a restored copy, whose terms are unrelated.
        Their names may be equal, but their deployments' ids or their histories differ."""
        text = f"{deployment_id} {self.history_start_ms} {self.partition}"
        return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "big")
