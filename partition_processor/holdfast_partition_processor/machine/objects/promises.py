"""The durable promises of workflow keys, and what becomes of one that is completed while its key has no run.

A run's promises are deleted when its retention ends. A key without a run is either before its next run or after its
last one, and a late approval of the last must not approve the next. So such a promise has a *term*:

========================================  ===========================================================================
the last run ended while waiting for it   It is *missed*: completing it fails, until a run starts or the term ends.
the last run had its result               It is *used*: completing it with the same result fails likewise.
otherwise                                 Its result is kept as long as a run's would be. If no run starts by then, it
                                          is deleted, and listed as `unconsumed`.
========================================  ===========================================================================

Terms are only read while a key has no run, so starting one costs nothing.

A value that the run can't read is set aside, and its promise is pending again; see `invocation.set_aside`.

A result is also listed if the run ends without having read it, unless the run has set it or another handler awaited it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from msgspec.structs import replace

from holdfast_partition_processor.machine import shared_results
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.retention import unconsumed
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import (
    PROMISE_TERMS_FORMAT,
    SET_ASIDE_FORMAT,
    UNCONSUMED_MESSAGES_FORMAT,
)
from holdfast_partition_processor.model.command import Failure, HandlerType, InvokedBy, ResponseSink, Target
from holdfast_partition_processor.model.ids import workflow_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.operations.failed_work import MessageKind, Unconsumed
from holdfast_partition_processor.model.tables import Promise, PromiseTerm, TimerKind
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES, encode_invocation_id

ALREADY_COMPLETED = Failure(409, "the promise was already completed")
MISSED = Failure(410, "too late: the run that waited for this promise has ended, and its key has no new run")
USED = Failure(410, "too late: the last run had this result of the promise already, and its key has no new run")
WORKFLOW_PURGED = Failure(410, "the workflow was purged before this promise was completed")
MISSED_MS = 30 * 86_400_000
"""The term of a missed promise. It costs two small rows, so it can't be endless."""
USED_RETENTIONS = 7
"""The term of a used promise, in retentions of its run, up to `MISSED_MS`. Most promises get one, so it is shorter."""
EARLY_MS_MIN = 10_000
"""The shortest term of a promise that is completed early, so that this works for a workflow without retention."""
_PENDING = Promise()


def read(context: ApplyContext, update: InvocationUpdate, name: str) -> Promise:
    """Return a promise of the invocation's workflow key."""
    return context.storage.get(t.PROMISES, update.object, name.encode()) or _PENDING


def is_completed(promise: Promise) -> bool:
    return promise.value is not None or promise.failure is not None


def subscribe(context: ApplyContext, update: InvocationUpdate, name: str, pending: Promise, sink: ResponseSink) -> None:
    """Send the result of a pending promise to ``sink`` when it is completed."""
    context.storage.put(t.PROMISES, update.object, name.encode(), Promise(waiting=(*pending.waiting, sink)))


def complete(
    context: ApplyContext, update: InvocationUpdate, name: str, result: Promise, retention_ms: int | None
) -> Failure | None:
    """Complete a promise, or return why that is refused.

    ``retention_ms`` is that of the workflow's runs; None if a leader of an earlier release did not look it up.
    """
    promise, target = read(context, update, name), update.row.target
    if is_completed(promise):
        return ALREADY_COMPLETED
    workflow, key = target.service, target.key or ""
    has_terms = context.format >= PROMISE_TERMS_FORMAT and retention_ms is not None
    run = update.row if target.type is HandlerType.WORKFLOW_RUN else _run_of(context, workflow, key)
    if has_terms and not _owns_promises(run):
        term = context.storage.get(t.PROMISE_TERMS, b"", _timer_of(workflow, key, name))
        if term is not None and term.is_missed:
            return MISSED
        if term is not None and term.used_digest == _digest(result):
            return USED
        until_ms = t.clamp_time(context.now_ms + max(retention_ms or 0, EARLY_MS_MIN))
        term = PromiseTerm(workflow, key, name, until_ms, is_missed=False)
        if context.format >= UNCONSUMED_MESSAGES_FORMAT:
            term = replace(
                term,
                handler=target.handler,
                journal_retention_ms=update.row.journal_retention_ms,
                workflow_retention_ms=retention_ms or 0,
            )
        _set_term(context, term)
    if has_terms and run is not None and run.status is Status.COMPLETED:
        missed = tuple(sink for sink in promise.waiting if sink.caller == run.id)
        result = replace(result, waiting=missed)  # It stays missed.
        if not run.object_purged and missed == promise.waiting:  # It is accepted for shared handlers and for a reset.
            record_unread(context, run, name, result, why=f"{encode_invocation_id(run.id)} had ended")
    if context.format >= UNCONSUMED_MESSAGES_FORMAT and target.type is not HandlerType.WORKFLOW_RUN:
        run_id = workflow_id(workflow, key)
        result = replace(result, is_for_run=all(sink.caller == run_id for sink in promise.waiting))
    context.storage.put(t.PROMISES, update.object, name.encode(), result)
    _send(context, promise, result)
    return None


def _send(context: ApplyContext, promise: Promise, result: Promise) -> None:
    """Send a result to those that wait for a promise, if it is pending. They are all in the promise's partition."""
    if promise.waiting and not is_completed(promise):
        recipients = [(sink, None) for sink in promise.waiting]
        shared = t.SharedResult(result.value, result.failure, declaration=result.declaration)
        shared_results.send(context, promise.waiting[0].caller, shared, recipients)


def note_waiter(context: ApplyContext, update: InvocationUpdate, name: str, completed: Promise) -> None:
    """Record that a handler gets a result. Whether the run reads what it gets is known only when its journal ends."""
    if update.row.target.type is not HandlerType.WORKFLOW_RUN:
        mark_read(context, update, name, completed)


def mark_read(context: ApplyContext, update: InvocationUpdate, name: str, completed: Promise) -> None:
    if completed.is_for_run:
        context.storage.put(t.PROMISES, update.object, name.encode(), replace(completed, is_for_run=False))


def results_for(context: ApplyContext, run: InvocationUpdate) -> dict[str, Promise]:
    """Return the completed promises that a run is expected to read."""
    return {name.decode(): each for name, each in context.storage.scan(t.PROMISES, run.object) if each.is_for_run}


def record_unread(context: ApplyContext, run: Invocation, name: str, result: Promise, why: str) -> None:
    _record(context, run, name, result, identity=_identity(run, name.encode()), why=why)


def reopen(context: ApplyContext, update: InvocationUpdate, name: str, value: bytes) -> None:
    """Make a promise pending again, because ``value`` was set aside, or a reset has dropped the command that gave it.

    A correction that has replaced the value stays. The value of a rejection is empty.
    """
    promise = read(context, update, name)
    if is_completed(promise) and (context.format < SET_ASIDE_FORMAT or (promise.value or b"") == value):
        context.storage.delete(t.PROMISES, update.object, name.encode())


def restore(context: ApplyContext, group: bytes, name: bytes, completed: Promise) -> None:
    """Put back a completed promise of a run that is reset after its key's retention."""
    current = context.storage.get(t.PROMISES, group, name) or _PENDING
    _send(context, current, completed)
    context.storage.put(t.PROMISES, group, name, completed)


def delete_all(context: ApplyContext, run: InvocationUpdate) -> None:
    """Delete the promises of a run that has ended. Handlers that wait for one fail, rather than wait for ever."""
    workflow, key = run.row.target.service, run.row.target.key or ""
    for sub, promise in list(context.storage.scan(t.PROMISES, run.object)):
        _send(context, promise, Promise(failure=WORKFLOW_PURGED))
        if context.format < PROMISE_TERMS_FORMAT:
            continue
        if any(sink.caller == run.id for sink in promise.waiting):
            until_ms = t.clamp_time(context.now_ms + MISSED_MS)
            _set_term(context, PromiseTerm(workflow, key, sub.decode(), until_ms, is_missed=True))
        elif is_completed(promise) and run.row.completion_retention_ms > 0:
            until_ms = t.clamp_time(context.now_ms + min(USED_RETENTIONS * run.row.completion_retention_ms, MISSED_MS))
            term = PromiseTerm(workflow, key, sub.decode(), until_ms, is_missed=False, used_digest=_digest(promise))
            _set_term(context, term)
        else:
            drop_term(context, _timer_of(workflow, key, sub.decode()))
    context.storage.delete_group(t.PROMISES, run.object)


def end_term(context: ApplyContext, timer: bytes) -> None:
    """Handle the timer of a term: delete a promise that was completed early, unless a run has started since."""
    term = context.storage.get(t.PROMISE_TERMS, b"", timer)
    assert term is not None, "a term and its timer are deleted together"
    context.storage.delete(t.PROMISE_TERMS, b"", timer)
    if not (term.is_missed or term.used_digest) and not _owns_promises(_run_of(context, term.workflow, term.key)):
        group = t.object_group(term.workflow, term.key)
        result = context.storage.get(t.PROMISES, group, term.name.encode())
        context.storage.delete(t.PROMISES, group, term.name.encode())
        if result is not None and is_completed(result):  # Otherwise its key was erased.
            why = "no run of its key started within the workflow's retention"
            _record(context, _absent_run(term), term.name, result, identity=timer + b"%d" % term.until_ms, why=why)


def _absent_run(term: PromiseTerm) -> Invocation:
    """Return what stands in for the recipient of an early result: the key's id, with the handler that completed it."""
    return Invocation(
        id=workflow_id(term.workflow, term.key),
        target=Target(term.workflow, term.handler or "(promise)", term.key, HandlerType.WORKFLOW_RUN),
        status=Status.COMPLETED,
        created_ms=0,
        modified_ms=0,
        by=InvokedBy.INGRESS,
        by_id=b"",
        sinks=(),
        idempotency_key=None,
        execute_at_ms=0,
        completion_retention_ms=term.workflow_retention_ms,
        journal_retention_ms=term.journal_retention_ms,
    )


def _record(context: ApplyContext, run: Invocation, name: str, result: Promise, *, identity: bytes, why: str) -> None:
    message, input = Unconsumed(MessageKind.PROMISE, name, run.id), unconsumed.input_of(result.value, result.failure)
    unconsumed.record(context, run, message, identity=identity, input=input, why=why)


def _identity(run: Invocation, name: bytes) -> bytes:
    return unconsumed.run_identity(run) + name


def redelivered(storage: t.TableReader, run: Invocation) -> Iterator[bytes]:
    """Yield the ids that rows of unconsumed messages may have, for the results that a reset of this run can read."""
    if run.target.type is HandlerType.WORKFLOW_RUN:
        for name, _ in storage.scan(t.PROMISES, t.object_group(run.target.service, run.target.key or "")):
            yield unconsumed.id_of(run.id, MessageKind.PROMISE, _identity(run, name))


def _run_of(context: ApplyContext, workflow: str, key: str) -> Invocation | None:
    return context.storage.get_invocation(t.sortable_id(workflow_id(workflow, key)))


def _owns_promises(run: Invocation | None) -> bool:
    """Return whether it is a run that will delete its key's promises: one that is delayed, active or retained."""
    return run is not None and not run.object_purged


def _digest(result: Promise) -> bytes:
    content = b"value " + (result.value or b"") if result.failure is None else result.failure.message.encode()
    return hashlib.blake2b(content, digest_size=8).digest()


def _set_term(context: ApplyContext, term: PromiseTerm) -> None:
    timer = _timer_of(term.workflow, term.key, term.name)
    drop_term(context, timer)
    context.storage.put(t.PROMISE_TERMS, b"", timer, term)
    context.set_timer(term.until_ms, timer)


def drop_term(context: ApplyContext, timer: bytes) -> None:
    term = context.storage.get(t.PROMISE_TERMS, b"", timer)
    if term is not None:
        context.drop_timer(term.until_ms, timer)
        context.storage.delete(t.PROMISE_TERMS, b"", timer)


def _timer_of(workflow: str, key: str, name: str) -> bytes:
    digest = hashlib.blake2b(workflow_id(workflow, key) + name.encode(), digest_size=INVOCATION_ID_BYTES)
    return t.timer(TimerKind.EXPIRE_PROMISE, digest.digest())
