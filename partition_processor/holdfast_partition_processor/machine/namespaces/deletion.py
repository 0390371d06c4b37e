"""Applies the commands with which a job deletes a namespace, and refuses additions to it meanwhile.

::

    open ── CloseNamespace ──▶ closed ── DeleteContent ... ── ReopenNamespace ──▶ open, and empty
                               the job's part is RUNNING                          the job's part is CLOSED

A part never returns from CLOSED, so a late command of a deposed leader can't touch a new namespace of the same name.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.deployments import (
    CATALOG_PARTITION,
    apply_put_namespace,
    read_catalog_rows,
)
from holdfast_partition_processor.machine.invocation.update import load
from holdfast_partition_processor.machine.namespaces import contents
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import InvocationCompleted, Outcome
from holdfast_partition_processor.model.features.record_marks import MarkRecords
from holdfast_partition_processor.model.operations.job import JOB_ID_BYTES_MAX, JobPart, JobProgress, PartStage
from holdfast_partition_processor.model.operations.namespace import (
    NO_RECORD,
    CloseNamespace,
    DeleteContent,
    DeletionCommand,
    PutNamespace,
    ReopenNamespace,
)
from holdfast_proto.names.namespaces import DEFAULT, namespace_of


def being_deleted(namespace: str) -> str:
    """Return the message with which additions are refused."""
    return f"the namespace {namespace} is being deleted"


def apply_close(context: ApplyContext, command: CloseNamespace) -> None:
    if (part := _open_part(context, command)) is None:
        return
    _set_closed(context, {*context.closed, command.name})
    if context.partition == CATALOG_PARTITION:
        record = read_catalog_rows(context.storage).namespaces.get(command.name, NO_RECORD)
        apply_put_namespace(context, PutNamespace(command.name, replace(record, deletion=command.job), record))
    _save_part(context, command, replace(part, stage=PartStage.RUNNING))


def apply_delete(context: ApplyContext, command: DeleteContent) -> None:
    if command.name not in context.closed:
        context.reply(command.request, Outcome.CONFLICT)
    elif (part := _open_part(context, command)) is not None:
        deleted = sum(contents.delete(context, command.name, command.content, key) for key in command.keys if key)
        done = part.progress.done + deleted
        _save_part(context, command, replace(part, progress=JobProgress(total=done, done=done)))


def apply_reopen(context: ApplyContext, command: ReopenNamespace) -> None:
    """Also delete the namespace's record, and the exports to it, which the next user of the name must not inherit."""
    if (part := _open_part(context, command)) is None:
        return
    _set_closed(context, set(context.closed) - {command.name})
    for name, record in read_catalog_rows(context.storage).namespaces.items():
        exports = tuple((service, to) for service, to in record.exports if to != command.name)
        if (changed := NO_RECORD if name == command.name else replace(record, exports=exports)) != record:
            apply_put_namespace(context, PutNamespace(name, changed, record))
    _save_part(context, command, replace(part, stage=PartStage.CLOSED))


def _open_part(context: ApplyContext, command: DeletionCommand) -> JobPart | None:
    """Return the job's part, or refuse the command if that has ended."""
    key = command.job.encode()
    if command.name == DEFAULT or not 0 < len(key) <= JOB_ID_BYTES_MAX:
        context.reply(command.request, Outcome.INVALID)
        return None
    part = context.storage.get(t.JOB_PARTS, b"", key) or JobPart()
    if part.stage is PartStage.CLOSED:
        context.reply(command.request, Outcome.ALREADY_COMPLETED)
        return None
    return part


def _save_part(context: ApplyContext, command: DeletionCommand, part: JobPart) -> None:
    context.storage.put(t.JOB_PARTS, b"", command.job.encode(), part)
    context.reply(command.request, Outcome.DONE)


def _set_closed(context: ApplyContext, names: set[str]) -> None:
    context.closed = tuple(sorted(names))
    if names:
        context.storage.put(t.CLOSED_NAMESPACES, b"", t.CLOSED, context.closed)
    else:
        context.storage.delete(t.CLOSED_NAMESPACES, b"", t.CLOSED)


# ------------------------------------------------------------ while a namespace is closed


def refuse_if_closed(context: ApplyContext, command: c.Command) -> bool:
    """Refuse a command that would add to a closed namespace, and return whether it was refused."""
    namespace = _namespace_added_to(context, command)
    if namespace not in context.closed:
        return False
    failure = c.Failure(contents.DELETED.code, being_deleted(namespace))
    context.reply(getattr(command, "request", 0), Outcome.NAMESPACE_CLOSED, failure.message)
    if isinstance(command, c.Invoke | c.NotifySignal) and command.sink is not None:
        context.respond(command.sink, value=None, failure=failure)
    if isinstance(command, c.Invoke) and load(context, command.id) is None:
        # A plain call asks for no reply.
        context.actions.append(InvocationCompleted(command.id, value=None, failure=failure))
        context.storage.delete_group(t.BATCH_ITEMS, command.id)  # It may be the run of a batch.
    return True


def _namespace_added_to(context: ApplyContext, command: c.Command) -> str:
    """Return the namespace for which a command may store something new; the default one for all other commands."""
    match command:
        case (
            c.Invoke(target=target) | c.JoinGathering(target=target) | c.PutSchedule(spec=c.ScheduleSpec(target=target))
        ):
            return namespace_of(target.service)
        case c.RefuseCall(call=call) | c.NotifySignal(start=c.Invoke() as call):
            return namespace_of(call.target.service)
        case c.Ingest(source=bytes(), message=message):  # Not even the producer's position is stored.
            return _namespace_added_to(context, message)
        case c.EditState(service=name) | c.AwaitEvent(service=name) | c.PublishEvent(name=name):
            return namespace_of(name)
        case c.ConfigureService(name=name) | c.SetLimitRule(pattern=name):
            return namespace_of(name)
        case c.TakeLimit(use=use):
            return namespace_of(use.name)
        case c.PutDocument(name=name):
            return contents.namespace_of_document(name)
        case c.RegisterDeployment(deployment=deployment):
            return deployment.namespace
        case PutNamespace(name=name) | MarkRecords(namespace=name):
            return name
        # A result is dropped too, or a handler would take the deletion of its callee for a failure, and undo work.
        case (
            c.InvocationResponse(sink=c.ResponseSink(caller=subject))
            | c.RestartInvocation(id=subject)
            | c.ResetInvocation(id=subject)
        ):
            update = load(context, subject)
            return DEFAULT if update is None else namespace_of(update.row.target.service)
    return DEFAULT
