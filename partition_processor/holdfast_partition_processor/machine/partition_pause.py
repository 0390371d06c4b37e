"""Applies an operator's command to pause or resume a whole partition.

The leader of a paused partition starts no attempts and fires no timers; see `model.cluster.pause`.
"""

from __future__ import annotations

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, PauseChanged
from holdfast_partition_processor.model.cluster.pause import PAUSED, mark_paused, paused_since_ms


def apply_set_paused(context: ApplyContext, command: c.SetPartitionPaused) -> None:
    if command.paused == (paused_since_ms(context.storage) is not None):
        context.reply(command.request, Outcome.PREVIOUSLY_ACCEPTED)
        return
    if command.paused:
        mark_paused(context.storage, context.now_ms)
    else:
        context.storage.delete(t.META, b"", PAUSED)
    context.actions.append(PauseChanged(command.paused))
    context.reply(command.request, Outcome.DONE)
