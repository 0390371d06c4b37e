"""Converts an invocation's input to its handler's arguments, and the handler's outcome to the Output command."""

from __future__ import annotations

from functools import partial
from typing import Any

import msgspec

from holdfast._calls import wire
from holdfast._calls.declaration import Declaration
from holdfast._calls.other_releases import as_sent, guess_arguments, may_be_for_other_version, sender_of
from holdfast._calls.parameters import Parameters
from holdfast._handler.attempt.callers import body_for, warn_of_query
from holdfast._handler.attempt.core import Arguments, Core
from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.attempt.newer_fields import DroppedField, ForeignValue, check_fields
from holdfast._handler.attempt.node_features import NAMED_REFERENCE_FEATURES
from holdfast._handler.attempt.received import read_arguments, read_foreign_job, stable
from holdfast._handler.diagnostics.failure import final_cause, raised_at
from holdfast._handler.diagnostics.job_errors import report_failed_job
from holdfast._handler.diagnostics.subprocess_output import error_output
from holdfast._handler.journal import commands
from holdfast._handler.journal.rules import TASK_RULES, VALUE_RULES
from holdfast._handler.runners.runner import Outcome
from holdfast._values.mode import Mode, in_mode
from holdfast._values.unset_fields import DOLLAR
from holdfast.errors import Cancelled, InvalidValue, TerminalError
from holdfast.serde import Serde, write_scalar
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.endings import CRASH_CODES, FAILURE_HEADER, FailureReport
from holdfast_proto.framing import MessageType
from holdfast_proto.http_callers import is_from_http
from holdfast_proto.identifiers import PATH_HEADER
from holdfast_proto.readings import INPUT
from holdfast_proto.related_rows import RELATED
from holdfast_proto.schema_prefix import schema_prefix_hint

_RELATED = RELATED.encode()
_OUTPUT = MessageType.OUTPUT
_WAITS = "waits for a release that accepts it"


def earlier_mode(rules: int) -> Mode:
    """Return the mode in which a handler writes values if its journal is older than `CONVERSION_RULES`."""
    if rules >= VALUE_RULES:
        return Mode(conversions="refuse")  # The handler may have caught that refusal, so a replay must raise it.
    return Mode(checks_changes=rules >= TASK_RULES).as_release_0_4()


def decode_arguments(core: Core) -> Arguments | Outcome:
    """Return the handler's arguments or, if the input is not valid, the outcome of the attempt."""
    invocation, parameters = core.invocation, core.definition.resolved()[0]
    if DOLLAR in invocation.body:
        invocation.body = body_for(parameters, invocation.body, invocation.raw_headers, core.journal.rules)
    # The input of a checkpoint, which has a `name_seed`, keeps the headers of the first caller.
    if parameters.model_names and is_from_http(invocation.raw_headers) and not core.opening.name_seed:
        with in_mode(Mode.for_http_input):
            arguments = _decode_body(core, parameters)
        if not (isinstance(arguments, Outcome) and core.journal.has_commands):  # A rule may be newer than the call.
            return arguments
    return _decode_body(core, parameters)


def _decode_body(core: Core, parameters: Parameters) -> Arguments | Outcome:
    invocation = core.invocation
    assert invocation.input is not None, "the known entries are loaded"
    journal, shape = core.journal, invocation.input.shape
    if declaration := invocation.input.declaration:
        if declaration == core.definition.declaration:
            shape = parameters.shape_for(invocation.body)  # The version in use may have had other parameters.
        elif parameters.error_name is None and (sender := sender_of(invocation.input, core.opening)):
            return _decode_foreign_job(core, parameters, sender)
    arguments: Arguments | Outcome
    try:
        if parameters.error_name is not None:
            arguments = _decode_with_error(core, shape)
        else:
            may_omit = not invocation.body or (parameters.has_optional_members and _has_callers_body(core.opening))
            if may_omit and not journal.has_commands:
                urls = [header.value for header in invocation.raw_headers if header.key == PATH_HEADER]
                if urls and (not invocation.body or _is_url_of(core.definition.name, urls[0])):
                    _check_query(core, urls[0])
            arguments = read_arguments(journal, INPUT, parameters, invocation.body, shape, journal.has_commands)
    except InvalidValue as error:
        arguments = _decode_invalid(core, shape, error)
    if core.newer_fields and not isinstance(arguments, Outcome):
        try:
            check_fields(fields_for_input(core), invocation.body, parameters.as_body(*arguments))
        except DroppedField as error:
            return Outcome(error=error)
    return arguments


def _decode_foreign_job(core: Core, parameters: Parameters, sender: Declaration) -> Arguments | Outcome:
    """Return the arguments of a job that another release has sent, or let it wait for code that fits."""
    body = core.invocation.body
    try:
        arguments = read_foreign_job(core.journal, parameters, body, sender)
        if core.newer_fields:
            check_fields(fields_for_input(core), body, as_sent(parameters, arguments, sender))
    except DroppedField as error:
        return Outcome(error=error)
    except InvalidValue as error:
        text = f"input of {core.definition.path} is not valid: {error}"
        return Outcome(error=ForeignValue(f"{text}. Another version has sent the job, which {_WAITS}"))
    return arguments


def _check_query(core: Core, url: str) -> None:
    """Raise InvalidValue if a call has no body but an argument in its URL, and warn if it has both."""
    if (name := core.definition.parameters.only_in_query(url, core.invocation.body)) is not None:
        if not core.invocation.body:
            raise InvalidValue(f"`{name}` is in the URL's query string; arguments go into the body, as JSON")
        warn_of_query(core.definition.path, name)


def _decode_with_error(core: Core, shape: str) -> Arguments:
    """Return the arguments of a failure handler. If the error is its only parameter, the body is ignored."""
    parameters, journal, error = core.definition.parameters, core.journal, _reported_error(core.invocation)
    body = core.invocation.body if parameters.shape else b""
    return parameters.with_error(read_arguments(journal, INPUT, parameters, body, shape, journal.has_commands), error)


def _has_callers_body(opening: ep.Open) -> bool:
    """Return whether the node shows that no checkpoint has replaced the input. A checkpoint keeps the caller's URL."""
    return opening.features >= NAMED_REFERENCE_FEATURES and not opening.name_seed


def _is_url_of(handler: str, url: str) -> bool:
    """Return whether the URL names the handler. Otherwise it is that of an event, or a caller has passed on its own."""
    return handler in url.partition("?")[0].split("/")


def fields_for_input(core: Core) -> list[ep.NewerField]:
    """Return the fields of newer versions that existed when the invocation was called."""
    return [field for field in core.newer_fields if field.since_ms <= core.invocation.created_ms]


def _decode_invalid(core: Core, shape: str, error: InvalidValue) -> Arguments | Outcome:
    """Handle an input that does not fit the handler's parameters."""
    invocation, journal, opening = core.invocation, core.journal, core.opening
    parameters = core.definition.resolved()[0]
    text = f"input of {core.definition.path} is not valid: {error}"
    if any(header.key == "kafka.topic" for header in invocation.raw_headers):
        text += schema_prefix_hint(invocation.body)
    if not (journal.has_commands or may_be_for_other_version(opening, invocation.body)):
        if opening.is_unattended:
            core.environment.invalid_inputs.report(core.definition.path, invocation, core.environment.monotonic_ms())
        return Outcome(error=TerminalError(text, code=400))
    # The input was accepted for other code. So the code has changed, and can be fixed.
    guessed = guess_arguments(parameters, invocation.body, shape, error, partial(stable, journal, INPUT))
    if guessed is not None:
        return guessed
    if journal.has_commands:
        return Outcome(error=InvalidValue(text))
    return Outcome(error=ForeignValue(f"{text}. The call may have been made for another version, and {_WAITS}"))


def _reported_error(invocation: Invocation) -> TerminalError:
    """Return the error for which a failure handler is called. Raises InvalidValue."""
    try:
        report = msgspec.json.decode(invocation.headers[FAILURE_HEADER], type=FailureReport)
    except (KeyError, msgspec.DecodeError):
        raise InvalidValue("it takes a TerminalError, so only the on_failure of another handler can call it") from None
    error = TerminalError(report.message, code=report.code)
    error.metadata = {**report.metadata, "failed_id": report.invocation_id, "failed_handler": report.handler}
    if report.key is not None:
        error.metadata["failed_key"] = report.key
    return error


def issue_output(core: Core, outcome: Outcome) -> str | BaseException | None:
    """Issue the Output command for a result or a terminal error, and return None or the error's message.

    If the attempt must fail instead, return the reason: an error that is not terminal, or a mismatch with the journal.
    """
    journal, error, message = core.journal, outcome.error, None
    try:
        if error is None:
            write = write_result if core.conversion is None else core.conversion.write_result
            _issue(core, commands.output(write(core, outcome.value)), b"")
        elif (terminal := final_cause(error, journal.rules)) is not None:
            if core.invocation.is_job and _has_crashed_too_often(terminal) and not journal.commands_left:
                report_failed_job(core.invocation, terminal)
            message = _issue_failure(core, terminal, error)
        elif journal.cancel_pending:
            # The handler fails before Cancelled can be raised in it, and would do so in every attempt.
            message = _issue_failure(core, journal.cancellation(), error)
        else:
            return error
    except TerminalError as problem:  # The result can't be serialised, or the output is too large.
        if core.invocation.is_job and error is None and not journal.commands_left:
            report_failed_job(core.invocation, problem)
        try:
            message = _issue_failure(core, problem, problem)
        except TerminalError as too_large:
            message = _issue_failure(core, too_large, too_large)
    if journal.commands_left:
        journal.check_all_issued(ends=True)
    return message if journal.failure is None else journal.failure


def _has_crashed_too_often(failure: TerminalError) -> bool:
    """Return whether the node has stopped the invocation because lost attempts have used up its retry policy."""
    return isinstance(failure, Cancelled) and failure.code in CRASH_CODES


def write_result(core: Core, value: Any) -> bytes:
    """Serialise the handler's result. Raises TerminalError."""
    definition = core.definition
    serde = definition.resolved()[1]
    if (content := write_scalar(serde, value)) is not None:
        return content
    return write_answer(serde, value, f"result of {definition.path}", core.invocation.input, core.journal.rules)


def write_answer(serde: Serde[Any], value: Any, what: str, request: Any, rules: int) -> bytes:
    """Serialise the result for the caller of ``request``, a message with headers. Raises TerminalError.

    An HTTP caller gets the JSON as it is, so nothing is refused that only the declared type would misread. It gets no
    more than the schema says either, which leaves out the relationships of rows.
    """
    try:
        content = wire.write_value(serde, value, what) if rules >= VALUE_RULES else _write_as_before(serde, value, what)
        if DOLLAR not in content or content.find(_RELATED) < 0 or not is_from_http(request.headers):
            return content
    except TerminalError:
        if rules >= TASK_RULES and not is_from_http(request.headers):
            raise
    with in_mode(Mode.unchecked):
        return wire.write_value(serde, value, what)


def _write_as_before(serde: Serde[Any], value: Any, what: str) -> bytes:
    with in_mode(Mode.as_release_0_4):
        return wire.write_value(serde, value, what)


def _issue_failure(core: Core, terminal: TerminalError, raised: BaseException) -> str:
    failure = wire.to_failure(terminal)
    cause = pb.IssuedAt(cause=core.invocation.error_origins.cause_of(raised)).SerializeToString()
    place = raised_at(raised, error_output(raised, core.invocation))
    # Without the field, the node would infer standing work from the failure's wording, as it must for earlier SDKs.
    _issue(core, pb.OutputCommandMessage(failure=failure, standing_work=0), place + cause)
    return failure.message


def _issue(core: Core, output: pb.OutputCommandMessage | bytes, place: bytes) -> None:
    journal = core.journal
    if standing_work := core.invocation.standing_work:
        place += pb.OutputCommandMessage(standing_work=standing_work).SerializeToString()
    if journal.signals is not None:
        place += journal.signals.report_for_output()
    elif journal.notifications and journal.unread_signals():
        place += pb.IssuedAt(read_signals=0).SerializeToString()
    journal.enter()
    try:
        journal.command(_OUTPUT, output, place)
    except BaseException as mismatch:
        if mismatch is not journal.failure:
            raise
    finally:
        journal.leave()
