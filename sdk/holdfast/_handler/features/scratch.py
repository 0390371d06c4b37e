"""Implements ``ctx.use_scratch``."""

from __future__ import annotations

from holdfast._handler.attempt.core import Core
from holdfast._handler.journal.rules import SCRATCH_RULES
from holdfast.errors import RetryableError
from holdfast_proto.names.scratch import folder_name
from holdfast_proto.version import FINISH_UPGRADE


def use_scratch(core: Core) -> None:
    """Each attempt derives the same folder, because it may adopt a step from one whose command was never stored."""
    journal, opening, invocation = core.journal, core.opening, core.invocation
    journal.check()
    if opening.scratch:
        return
    if opening.rules < SCRATCH_RULES:
        raise RetryableError(
            f"ctx.use_scratch() waits until the upgrade is finished; upgrade every node, and run {FINISH_UPGRADE}"
        )
    folder = folder_name(
        cluster_id=opening.cluster_id,
        history=opening.history_start_ms,
        namespace=opening.namespace,
        invocation_id=invocation.id,
        run=f"{invocation.created_ms} {invocation.random_seed}",
    )
    journal.claim_scratch(folder)
    opening.scratch = folder  # Steps read it there, like a claim that the node has sent.
