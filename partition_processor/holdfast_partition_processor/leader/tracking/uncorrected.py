"""Tracks the invocations that have set aside a mistyped message, and still wait for a valid one.

A row only notes the message. Whether its wait goes on is worked out here, for a page of the invocations at each
reading, because one event may reach any number of waits.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice

from holdfast_partition_processor.machine.invocation.set_aside import is_uncorrected
from holdfast_partition_processor.machine.journal.notification import (
    completion_key,
    is_completion,
    named_signal_key,
    signal_key,
)
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.invocation import Invocation, SetAside, Status
from holdfast_proto import protocol_pb2 as pb

ROWS_PER_PAGE = 250
Handler = tuple[str, str]


class UncorrectedMessages:
    """For one term of a partition's leader."""

    def __init__(self, storage: t.Storage) -> None:
        self._storage = storage
        self._noted: dict[bytes, Handler] = {}  # By invocation id, in the order in which they are looked at next.
        self._waiting: dict[Handler, dict[bytes, SetAside]] = {}

    def add(self, row: Invocation) -> None:
        self._noted[row.id] = row.target.service, row.target.handler

    def read(self, awaited: Callable[[bytes], pb.Future | None]) -> dict[Handler, dict[bytes, SetAside]]:
        """Return the messages by handler and invocation id. ``awaited`` gives an attempt's report of its waits."""
        for invocation_id, handler in list(islice(self._noted.items(), ROWS_PER_PAGE)):
            del self._noted[invocation_id]
            row = self._storage.get_invocation(sub := t.sortable_id(invocation_id))
            noted = () if row is None or row.status is Status.COMPLETED else row.set_aside
            uncorrected = [each for each in noted if is_uncorrected(self._storage, sub, each)]
            waiting = self._waiting.setdefault(handler, {})
            found = None
            if row is not None and uncorrected:
                self._noted[invocation_id] = handler
                keys = _awaited_keys(row, uncorrected, awaited(invocation_id))
                found = next((each for each in uncorrected if each.key in keys), None)
            if found is not None:
                waiting[invocation_id] = found
            else:
                waiting.pop(invocation_id, None)
            if not waiting:
                del self._waiting[handler]
        return self._waiting

    def close(self) -> None:
        self._noted.clear()
        self._waiting.clear()


def _awaited_keys(row: Invocation, noted: list[SetAside], reported: pb.Future | None) -> set[bytes]:
    """Return the keys of the notifications that the handler waits for. An attempt reports no wait for an event."""
    if row.status is Status.SUSPENDED and (waiting := row.waiting) is not None:
        keys = {*map(completion_key, waiting.completions), *map(signal_key, waiting.signals)}
        return keys.union(map(named_signal_key, waiting.named_signals))
    if row.status is not Status.INVOKED:
        return set()
    keys = {each.key for each in noted if is_completion(each.key)}
    if reported is not None:
        keys.update(map(signal_key, reported.waiting_signals), map(named_signal_key, reported.waiting_named_signals))
    return keys
