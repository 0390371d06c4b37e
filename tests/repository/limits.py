"""The table of limits in docs/reference/settings.md, with each number taken from the constant that enforces it."""
# ruff: noqa: E501

from pkgutil import resolve_name

from holdfast_cluster.core.config.config import IngressConfig
from holdfast_proto.notation.quantity import format_size

SDK, NODE, SERVER = "holdfast", "holdfast_partition_processor", "holdfast_cluster"
PROTO, LOG = "holdfast_proto", "holdfast_log"
STEPS = f"{SDK}._handler.steps"


def value(*constants):
    """Return the value of constants that must agree, such as the SDK's and the node's."""
    (found,) = {resolve_name(each) for each in constants}
    return found


def count(*constants):
    return f"{value(*constants):,.0f}"


def size(*constants):
    return (
        f"{count(*constants)} bytes"
        if value(*constants) <= 1024 or value(*constants) % 1024
        else spaced(value(*constants))
    )


def spaced(size_bytes):
    text = format_size(size_bytes)
    return f"{text[:-3]} {text[-3:]}"


def days(constant):
    return f"{value(constant) // 86_400_000:,} days"


def values():
    frame, ingress = size(f"{PROTO}.journal.framing.FRAME_BYTES_MAX"), IngressConfig()
    return [
        ("an input with its headers, a result, an error, a signal, a checkpoint, a value of state with its name, an item of a list, a turn of a conversation, a row of the outbox", f"{frame}; see also `ingress.body_max`", "error 413"),
        ("such a value on AWS Lambda", size(f"{SDK}.aws_lambda.VALUE_BYTES_MAX"), "error 413"),
        ("the names that `ctx.keys()` returns", frame, "error 413"),
        ("the results of one batch together", frame, "the calls with the largest results get error 413"),
        ("the items that one journal reads from lists", size(f"{NODE}.machine.journal.list_reads.READ_BYTES_MAX"), "error 413"),
        ("an item of a stream, or a question", size(f"{SDK}._handler.attempt.emitter.ITEM_BYTES_MAX", f"{NODE}.model.features.stream.ITEM_BYTES_MAX"), "error 413"),
        ("an event", size(f"{PROTO}.features.events.VALUE_BYTES_MAX"), "error 413; a client raises `InvalidValue`"),
        ("a step's progress", size(f"{STEPS}.reports.progress.PROGRESS_BYTES_MAX"), "error 413"),
        ("an attribute's text", size(f"{SDK}._calls.wire.ATTRIBUTE_BYTES_MAX", f"{NODE}.machine.invocation.attributes.TEXT_BYTES_MAX"), "error 413"),
        ("a schedule's input", size(f"{NODE}.catalog.schedule_options.INPUT_BYTES_MAX"), "refused"),
        ("a result that an operator gives to a step", size(f"{SERVER}.admin.invocations.step_result.VALUE_BYTES_MAX"), "error 413"),
        ("an append to a public log", f"{size(f'{SDK}._log.producer.APPEND_BYTES_MAX', f'{LOG}.public.options.REQUEST_BYTES_MAX')}, {count(f'{SDK}._log.client.APPEND_RECORDS_MAX', f'{LOG}.public.options.REQUEST_RECORDS_MAX')} records", "refused"),
        ("HTTP headers", f"{ingress.header_count_max}, and {spaced(ingress.header_max_bytes)} with the URL; see `ingress.header_max`", "refused"),
        ("nesting of JSON", "900 levels", "a deeper input may fail its invocation"),
    ]  # fmt: skip


def names():
    wire, body = f"{SDK}._calls.wire", f"{NODE}.model.frame_body"
    key = size(
        *(f"{wire}.{each}_BYTES_MAX" for each in ("OBJECT_KEY", "IDEMPOTENCY_KEY", "STATE_NAME", "PROMISE_NAME", "SIGNAL_NAME")),
        *(f"{body}.{each}_BYTES_MAX" for each in ("STATE_KEY", "PROMISE_NAME", "SIGNAL_NAME")),
        *(f"{NODE}.catalog.catalog.{each}_BYTES_MAX" for each in ("KEY", "IDEMPOTENCY_KEY")),
        f"{PROTO}.features.events.KEY_BYTES_MAX",
    )  # fmt: skip
    return [
        ("the key of an object, workflow or event, an idempotency key, and the name of a state value, promise or signal", key, "refused"),
        ("the name of a service or handler", size(f"{PROTO}.names.services.NAME_BYTES_MAX"), "`DefinitionError`"),
        ("the name of an event", f"{count(f'{PROTO}.features.events.NAME_CHARACTERS_MAX')} characters", "refused"),
        ("the name of an attribute", size(f"{wire}.ATTRIBUTE_NAME_BYTES_MAX", f"{NODE}.machine.invocation.attributes.NAME_BYTES_MAX"), "refused"),
        ("the name of a schedule", size(f"{NODE}.model.features.schedule.SCHEDULE_NAME_BYTES_MAX"), "refused"),
        ("the name of a blob", size(f"{SDK}._blobs.transfer.NAME_BYTES_MAX"), "refused"),
        ("the name of a producer of calls", size(f"{SERVER}.core.ingress.ingestion.PRODUCER_NAME_BYTES_MAX"), "refused"),
        ("the id of a producer of a public log", size(f"{LOG}.public.options.PRODUCER_ID_BYTES_MAX"), "refused"),
        ("the pattern of an operator's rule for limits", f"{count(f'{NODE}.model.limits.flow.NAME_CHARACTERS_MAX')} characters", "refused"),
    ]  # fmt: skip


def invocations():
    return [
        ("a journal, with the signals and updates that wait in it, and the progress of its open steps", "`invoker.journal_max`", "the invocation [pauses](../handlers/types.md#when-a-journal-fills-up)"),
        ("a request to an ASGI app, which holds the journal", f"{size(f'{SDK}.asgi.REQUEST_BYTES_MAX')}; see `request_bytes_max`", "the invocation pauses"),
        ("a request to AWS Lambda", size(f"{NODE}.endpoints.http.aws_lambda.EVENT_BYTES_MAX"), "the invocation pauses"),
        ("attributes", count(f"{SDK}._calls.wire.ATTRIBUTES_MAX", f"{NODE}.machine.invocation.attributes.ATTRIBUTES_MAX"), "a further one is refused"),
        ("open questions", count(f"{SDK}._handler.features.questions.OPEN_QUESTIONS_MAX"), "a further one raises error 400"),
        ("a step's details", count(f"{STEPS}.reports.reporting.DETAILS_MAX"), "`UsageError`"),
        ("resets", count(f"{NODE}.machine.reset.plan.RESETS_MAX"), "a further one is refused"),
        ("nested futures, in Restate's SDKs", count(f"{NODE}.machine.invocation.suspension.DEPTH_MAX"), "the invocation pauses"),
        ("invocations and limits in a deadlock", count(f"{NODE}.machine.limits.deadlocks.NODES_MAX"), "it is not detected, and lasts until you cancel one of them"),
    ]  # fmt: skip


def definitions():
    discovery = f"{NODE}.endpoints.discovery"
    return [
        ("services, schedules of an app, and handlers of a service", count(f"{discovery}.SERVICES_MAX", f"{discovery}.SCHEDULES_MAX", f"{discovery}.HANDLERS_MAX"), "the app is refused"),
        ("the description of an app; one JSON schema; one docstring", "; ".join(size(f"{discovery}.{each}_BYTES_MAX") for each in ("MANIFEST", "JSON_SCHEMA", "DOCUMENTATION")), "the app is refused"),
        ("metadata of a handler or service", f"{count(f'{discovery}.METADATA_ENTRIES_MAX')} entries of {size(f'{discovery}.METADATA_BYTES_MAX')}", "the app is refused"),
        ("subscribers of an event", count(f"{NODE}.catalog.subscriptions.SUBSCRIBERS_MAX"), "the app is refused"),
        ("limits of a handler or service", count(f"{NODE}.catalog.flow_declarations.LIMITS_MAX"), "the app is refused"),
        ("names in `eager_state`", count(f"{SDK}.handler.EAGER_STATE_NAMES_MAX", f"{NODE}.catalog.handler_options.EAGER_STATE_NAMES_MAX"), "refused"),
        ("names in `pass_headers`", count(f"{SDK}._calls.passed_headers.NAMES_MAX"), "refused"),
        ("the period of a rate; the retention of an event", f"{days(f'{NODE}.model.limits.flow.PERIOD_MS_MAX')}; {days(f'{PROTO}.features.events.RETENTION_MS_MAX')}", "refused"),
    ]  # fmt: skip


def load():
    return [
        ("inputs, journals, state and results in one process of an app", f"{size(f'{SDK}._handler.capacity.memory.MEMORY_BYTES_MAX')}, half of it for one handler", "further calls wait on the nodes; one call of each handler always fits, or as many as its `concurrency`; smaller calls and runs that have begun have reserves"),
        ("journals that a node is sending to apps", size(f"{NODE}.invoker.queue.send_budget.NODE_BYTES_MAX"), "further large calls stay queued"),
        ("large requests that a node has not stored yet", size(f"{SERVER}.core.routing.intake.REQUESTS_BYTES_MAX"), "error 429, which clients retry"),
        ("changes that a node has not written to its tables", "`tables.pending_max`", "error 429, which clients retry"),
        ("steps of an invocation that hold or await a limit's permit", count(f"{STEPS}.attempt.permits.PERMIT_REQUESTS_MAX"), "further steps wait"),
        ("permits of one limit that holds have", count(f"{NODE}.model.limits.hold.INDEXES_MAX"), "further holds wait"),
        ("a batch", f"{count(f'{PROTO}.features.gathering.BATCH_SIZE_MAX')} items, {size(f'{PROTO}.features.gathering.BATCH_BYTES_MAX')}", "the next batch begins; a larger item gets error 413"),
        ("large arguments that a run of a handler compares for the retries of parallel steps", f"{count(f'{SDK}._handler.sameness.fingerprint.LARGE_MEMBERS_MAX')} values", "further ones count as changed, so a retry [waits for the other steps](api.md#step)"),
        ("simultaneous queries and long reads of a partition", count(f"{NODE}.tables.read_transaction.VIEWS_MAX"), "further ones wait"),
    ]  # fmt: skip


def operations():
    admin = f"{SERVER}.admin"
    return [
        ("an SQL query", f"{count(f'{admin}.sql.query.SECONDS_MAX')} s; {count(f'{admin}.sql.engine.ROWS_MAX')} rows or {size(f'{admin}.sql.engine.RESULT_BYTES_MAX')}; {size(f'{admin}.sql.engine.MEMORY_BYTES_MAX')} of memory, shared with others", "refused"),
        ("ids in one request; in one bulk action", f"{count(f'{admin}.invocations.steering.IDS_MAX', f'{admin}.rest.invocations.BATCH_MAX')}; {count(f'{admin}.jobs.actions.IDS_MAX')}", "refused; use a filter"),
        ("unfinished bulk actions of a token; of a namespace", f"{count(f'{admin}.jobs.store.ACTIVE_MAX')}; {count(f'{admin}.jobs.store.NAMESPACE_ACTIVE_MAX')}", "a further one is refused"),
        ("values in one edit of state", count(f"{admin}.state.EDITS_MAX"), "refused"),
        ("invocations of a key that is erased", count(f"{admin}.erasure.deletion.INVOCATIONS_MAX"), "refused before anything is deleted; purge some first"),
        ("due times of one backfill", count(f"{NODE}.model.features.schedule.WAITING_MAX"), "refused; split the period"),
        ("a response of a Kafka broker", size(f"{SERVER}.programs.sources.kafka.broker.RESPONSE_BYTES_MAX"), "the reader waits for a higher `receive.message.max.bytes`"),
    ]  # fmt: skip


def kept():
    return [
        ("a stream", size(f"{NODE}.model.features.stream.STREAM_BYTES_MAX"), "the oldest items are dropped, and a late reader starts at the oldest that is left"),
        ("an invocation's log", size(f"{NODE}.machine.journal.log_lines.LOGGED_BYTES_MAX"), "the oldest lines are dropped"),
        ("an invocation's listed failures and interventions", count(f"{NODE}.machine.invocation.update.EVENTS_MAX"), "the oldest are dropped"),
        ("an error's message, or a value of its metadata", f"{count(f'{SDK}.errors.TEXT_CHARACTERS_MAX')} characters; {count(f'{NODE}.machine.ending.failure_handler.TEXT_CHARACTERS_MAX')} for a failure handler, and for the items of a batch that fails as a whole", "it is cut"),
        ("objects outside of handlers that agents' tools have changed, in one process", count(f"{SDK}.agents._shared_data.changes.REMEMBERED_PARTS_MAX"), "the one with the oldest change is forgotten, so a replay makes its changes again"),
        ("the `args` and attributes of a declared exception", size(f"{STEPS}.results.exceptions.ATTRIBUTES_BYTES_MAX"), "the largest are left out"),
        ("a value of state in the journal of an invocation that has ended", size(f"{NODE}.machine.journal.large_reads.RETAINED_VALUE_BYTES_MAX"), "only its size is kept"),
        ("failed work of a partition, beyond its ordinary retention", size(f"{NODE}.machine.retention.kept_failures.BYTES_MAX"), "the oldest has only its [ordinary retention](../operations/invocations.md#limits)"),
        ("bulk actions that have ended", count(f"{SERVER}.admin.jobs.supervisor.ENDED_MAX"), "the oldest is deleted"),
    ]  # fmt: skip


GROUPS = {
    "Values": values,
    "Names": names,
    "One invocation": invocations,
    "Definitions": definitions,
    "Load": load,
    "Operations": operations,
    "What is kept": kept,
}


def limits() -> str:
    rows = [row for title, group in GROUPS.items() for row in ((f"**{title}**", "", ""), *group())]
    return "| what | limit | beyond it |\n|---|---|---|\n" + "".join(f"| {' | '.join(row)} |\n" for row in rows)
