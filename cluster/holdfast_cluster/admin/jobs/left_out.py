"""Counts the stored failures that a bulk reset leaves out, although they have the cause of some that it selects.

A remedy selects since its trouble began, and a restarted node has forgotten the true beginning. The remedy can't simply
select more, because an older failure with the same code and step may be a declined card. So the messages are compared:
a reset is advised for equal ones, and a list for the others. The count and the advice keep the selection's key, scope
and attributes, which say whose work it is. They skip what was restarted, because a reset would do that work twice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from holdfast_cluster.core.troubles.causes import by_family
from holdfast_cluster.core.troubles.remedies import comparison_with
from holdfast_cluster.core.troubles.restarts import NOT_RESTARTED, not_restarted
from holdfast_partition_processor.model.telemetry.step_families import ANY_ENDING
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.features.django_tasks import WITHOUT_RESTARTS
from holdfast_proto.notation.invocation_filter import InvocationFilter, OneOf
from holdfast_proto.notation.remedy import AUTO, as_command, list_command

MESSAGE_CHARACTERS_MAX = 300
"""Messages are compared up to this length, since a command has to hold them."""
MESSAGES_MAX = 10
"""The most messages in one command."""
WARNINGS_MAX = 6
UNKNOWN = "it is unknown whether the selection misses stored failures with the same cause"
_FAILED = "failed_by_error"
_MAY_BE_RETRIED = "check that their callers have not retried them, or the work is done twice"
_COLUMNS = f"target_service_name, target_handler_name, failed_step, left(completion_failure, {MESSAGE_CHARACTERS_MAX})"

Select = Callable[[str, InvocationFilter, str], Awaitable[list[Any]]]
"""Queries the invocations. It takes the columns, the filter and the rest of the statement."""


class Failure(NamedTuple):
    service: str
    handler: str
    step: str | None
    message: str
    """It begins with the code, as in ``[502] the bank is down``."""


class _Cause(NamedTuple):
    service: str
    handler: str
    step: str | None
    code: str


async def count_left_out(
    select: Select, portions: Sequence[InvocationFilter], request: pb.CreateJobRequest
) -> list[str]:
    """Return the warnings for a reset of all ``portions``. Raises AdminError."""

    async def failures(selection: InvocationFilter) -> Counter[Failure]:
        has_failed = OneOf("detailed_status", (_FAILED,)).sql()
        narrowed = replace(
            selection, where=(*selection.where, has_failed, _restart_condition(request.filter, NOT_RESTARTED))
        )
        rows = await select(f"{_COLUMNS}, count(*)", narrowed, " GROUP BY 1, 2, 3, 4")
        return Counter({Failure(*row[:-1]): row[-1] for row in rows})

    selected = Counter[Failure]()
    for each in portions:
        selected.update(await failures(each))
    if not selected:
        return []
    services = OneOf("target_service_name", tuple({each.service for each in selected})).sql()
    handlers = OneOf("target_handler_name", tuple({each.handler for each in selected})).sql()
    given = portions[0]
    owner = InvocationFilter(key=given.key, scope=given.scope, attributes=given.attributes)
    stored = await failures(replace(owner, where=(services, handlers), created_before_ms=given.created_before_ms))
    found = sorted(_warnings(selected, stored - selected, request), reverse=True)
    warnings = [text for _, text in found[:WARNINGS_MAX]]
    if more := sum(count for count, _ in found[WARNINGS_MAX:]):
        warnings.append(f"the selection leaves out {more:,} more with its other causes; select one handler to see them")
    return warnings


def _warnings(
    selected: Counter[Failure], others: Counter[Failure], request: pb.CreateJobRequest
) -> Iterator[tuple[int, str]]:
    """Yield each warning with the number of failures that it is about."""
    causes = _causes_of({*selected, *others})
    known, left_out = _by_cause(selected, causes), _by_cause(others, causes)
    for cause in known.keys() & left_out.keys():
        messages = left_out[cause]
        same = [each for each, _ in messages.most_common() if each in known[cause]][:MESSAGES_MAX]
        if count := sum(messages[each] for each in same):
            selection, deployment = _selection(cause, same, request.filter), request.deployment or AUTO
            reset = pb.Remedy(action=pb.Job.RESET, filter=selection, deployment=deployment, from_step=request.from_step)
            advice = f"{_MAY_BE_RETRIED}; to include them, run `{as_command(reset)}`"
            yield count, f"{_leaves_out(count, cause)} step and message; {advice}"
        if rest := messages.total() - count:
            command = list_command(_selection(cause, [cause.code + ANY_ENDING], request.filter))
            advice = f"look at them with `{command}`, and pass their ids or those filters to a reset"
            yield rest, f"{_leaves_out(rest, cause)} step and code, whose messages differ; {advice}"


def _leaves_out(count: int, cause: _Cause) -> str:
    failures = f"{count:,} stored failure{'s' * (count > 1)}"
    return f"the selection leaves out {failures} of {cause.service}/{cause.handler} with the same"


def _causes_of(failures: set[Failure]) -> dict[Failure, _Cause]:
    """Steps whose names hold ids count as one, as they do in a trouble."""
    steps = defaultdict[tuple[str, str], set[str | None]](set)
    for each in failures:
        steps[each.service, each.handler].add(each.step)
    families = {handler: by_family(own) for handler, own in steps.items()}
    return {
        each: _Cause(
            each.service, each.handler, families[each.service, each.handler][each.step], each.message.partition(" ")[0]
        )
        for each in failures
    }


def _by_cause(counts: Counter[Failure], causes: dict[Failure, _Cause]) -> dict[_Cause, Counter[str]]:
    messages = defaultdict[_Cause, Counter[str]](Counter)
    for failure, count in counts.items():
        is_cut = len(failure.message) == MESSAGE_CHARACTERS_MAX
        messages[causes[failure]][failure.message + ANY_ENDING * is_cut] += count
    return messages


def _selection(cause: _Cause, messages: Iterable[str], given: pb.JobFilter) -> pb.JobFilter:
    where = [
        " OR ".join(f"completion_failure {comparison_with(each)}" for each in messages),
        f"failed_step {'IS NULL' if cause.step is None else comparison_with(cause.step)}",
        _restart_condition(given, not_restarted(cause.handler)),
    ]
    return pb.JobFilter(
        service=cause.service,
        handler=cause.handler,
        key=given.key or None,
        scope=given.scope or None,
        attribute=given.attribute,
        status=[_FAILED],
        where=where,
    )


def _restart_condition(given: pb.JobFilter, condition: str) -> str:
    """A selection that skips restarted copies, as that of Django tasks does, gets no advice to reset them."""
    skips_copies = any(WITHOUT_RESTARTS in each for each in given.where)
    return f"{WITHOUT_RESTARTS} AND {condition}" if skips_copies else condition
