"""Tells the owner when a failed attempt or step runs again. Only the node knows, because it applies the policy."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import Queue
from typing import NoReturn

from holdfast_cluster.admin.display import shortened
from holdfast_cluster.embedding.messages import Retrying
from holdfast_cluster.node.foundation import clock_ms
from holdfast_partition_processor.model.command import AttemptFailed, Retry
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import encode_invocation_id

UNSENT_MAX = 1_000
"""Further notices are dropped while the owner does not read, so that it can't block the node."""
FAILURE_CHARACTERS_MAX = 300


class RetryNotices:
    def __init__(self, send: Callable[[Retrying], None]) -> None:
        """``send`` may block."""
        self._unsent: Queue[Retrying] = Queue(UNSENT_MAX)
        threading.Thread(target=self._forward, args=(send,), name="notices", daemon=True).start()

    def attempt_failed(self, row: Invocation, failed: AttemptFailed) -> None:
        is_owner_away = not failed.reached or failed.detached or failed.crash is not None
        if not isinstance(failed.then, Retry) or is_owner_away or self._unsent.full():
            return
        step = f"step {failed.related_name} of " if failed.related_type == MessageType.RUN else ""
        notice = Retrying(
            what=f"{step}{row.target.service}/{row.target.handler}",
            invocation_id=encode_invocation_id(row.id),
            failure=shortened(" ".join(failed.failure.message.split()), FAILURE_CHARACTERS_MAX),
            delay_ms=max(0, failed.then.at_ms - clock_ms()),
            has_replayed=row.commands > 1,
        )
        self._unsent.put_nowait(notice)

    def _forward(self, send: Callable[[Retrying], None]) -> NoReturn:
        while True:
            send(self._unsent.get())
