"""Decides about the plain reset of a failed Django task, whose handler goes on at the end of its journal.

The planner can't judge such a reset. It may doubt the step that has stored the failure, which undoes nothing. And it
sees no step run again, because the handler calls the task in a new one. So the reset is forced, after a check here.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from holdfast_cluster.core.routing.admin_error import Refused
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.machine.ending.detailed_status import detailed_status
from holdfast_partition_processor.machine.reset import unknown_outcomes
from holdfast_partition_processor.machine.reset.recorded_run import RecordedRun
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import LAST_WORDS_FORMAT
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.django_tasks import TASK_STEP, is_task
from holdfast_proto.features.workers import JOURNAL_SHAPE_METADATA
from holdfast_proto.notation.remedy import Notation

TASK_RUNS_AGAIN = "the Django task runs again from its first line"


def reruns_task(catalog: Catalog, row: Invocation, request: pb.ResetInvocationRequest) -> bool:
    """Return whether this is such a reset. If a person has ended the task, only a forced one overrules the planner."""
    handler = catalog.found(row.target.service, row.target.handler)
    if request.from_step or row.failure is None or handler is None:
        return False
    if not request.force and detailed_status(row) != "failed_by_error":
        return False
    is_declared = JOURNAL_SHAPE_METADATA in dict(handler.service.metadata)
    return is_declared and is_task(row.target.handler, row.idempotency_key, dict(row.attributes))


def check_outcomes(storage: t.TableReader, row: Invocation, request: pb.ResetInvocationRequest) -> None:
    """Raise Refused if an attempt of the task may have acted, unless the request is forced."""
    if request.force or (storage.get(t.META, b"", t.FORMAT) or 0) < LAST_WORDS_FORMAT or row.journal_purged:
        return
    try:
        run = RecordedRun(storage, row)
    except DecodeError:  # The planner refuses it.
        return
    attempts = [each for each in run.steps if each.name == TASK_STEP]
    if doubts := list(unknown_outcomes.doubts(storage, run, run.end, attempts, keeps_cancellation=False)):
        flag = (Notation.CALLS if request.advice_as_calls else Notation.COMMANDS).flag("force")
        raise Refused(
            f"a reset may be unsafe, because {TASK_RUNS_AGAIN}: {'; and '.join(doubts)}. To reset it anyway, check "
            f"that the risk is not real, and add `{flag}`"
        )
