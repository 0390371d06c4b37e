"""Finds the failed work that a call's key names, and words the ways to run it again.

This is for the senders that can be told. `machine.invocation.dropped_starts` records the starts of the others.
"""

from __future__ import annotations

from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.machine.ending.detailed_status import ending_of
from holdfast_partition_processor.machine.invocation.calls import is_duplicate_request
from holdfast_partition_processor.machine.invocation.dropped_starts import has_failed
from holdfast_partition_processor.machine.reset import gathered_work
from holdfast_partition_processor.model.command import HandlerType, Invoke
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto.names.identifiers import encode_invocation_id
from holdfast_proto.notation.remedy import Notation
from holdfast_proto.notation.text import with_namespace_option

_ENDINGS = {Ending.CANCELLED: "was cancelled", Ending.KILLED: "was killed"}


def failed_holder(processor: PartitionProcessor, call: Invoke) -> Invocation | None:
    """Return the failed invocation that holds the key of an applied call, unless that very request has started it."""
    row = processor.invocation(call.id)
    return row if row is not None and has_failed(row) and not is_duplicate_request(row, call) else None


def how_it_ended(holder: Invocation) -> str:
    return _ENDINGS.get(ending_of(holder), "has failed")


def refusal_message(holder: Invocation, call: Invoke) -> str:
    name, kind = encode_invocation_id(holder.id), holder.target.type
    key = "workflow key" if kind is HandlerType.WORKFLOW_RUN else "idempotency key"
    sentences = [f"nothing was started, because this {key} names {name}, which {how_it_ended(holder)}"]
    if not (holder.journal_purged or kind is HandlerType.WORKFLOW_UPDATE or gathered_work.refusal(holder)):
        reset = f"call `{Notation.CALLS.reset(name)}` or run `{Notation.COMMANDS.reset(name)}`"
        sentences.append(f"To continue it after its finished steps, {reset}")
    if kind is not HandlerType.WORKFLOW_RUN:
        sentences.append("To start over, use a new key")
    elif call.reruns_failed:
        sentences.append("To start over, send this again once its failure handler has ended")
    else:
        rerun = "send the run with `rerun_failed=True`, which is refused if it has left work behind"
        sentences.append(f"To start over, use a new key, or {rerun}")
    return with_namespace_option(". ".join(sentences), holder.target.namespace)
