"""Validation accepts exactly the frames that each type of handler may send."""

from __future__ import annotations

import math
import random

import pytest
from google.protobuf.message import Message

from holdfast_partition_processor.machine.journal.plain_commands import Output, StateWrite
from holdfast_partition_processor.machine.journal.step_results import StepResult
from holdfast_partition_processor.machine.journal.validation import validate
from holdfast_partition_processor.model.command import HandlerType
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.invocation import Waiting
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import encode_frame
from holdfast_proto.journal.journal_commands import COMMAND_MESSAGES
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id
from tests.partition_processor.machine.frames import FRAMES, frame_of

INVOCATION_ID = encode_invocation_id(bytes(24))
AWAKEABLE = encode_awakeable_id(bytes(24), 17)

GOOD = {
    "output": ["output", "x"],
    "failure": ["fail", "500", "no"],
    "get": ["get", "a", "1"],
    "keys": ["keys", "1"],
    "set": ["set", "a", "1"],
    "clear": ["clear", "a"],
    "clear-all": ["clear-all"],
    "append": ["append", "log", "x", "y"],
    "trim": ["trim", "log", "keep=1"],
    "read-list": ["read-list", "log", "1"],
    "acquire": ["acquire", "lock", "1"],
    "release": ["release", "1"],
    "step-limit": ["step-limit", "lock", "1"],
    "thread": ["thread", "1"],
    "eager": ["eager", "a", "1"],
    "eager-keys": ["eager-keys", "a"],
    "promise": ["promise", "p", "1"],
    "peek": ["peek", "p", "1"],
    "resolve": ["resolve", "p", "v", "1"],
    "reject": ["reject", "p", "no", "1"],
    "sleep": ["sleep", "5", "1"],
    "call": ["call", "1/2", "greeter/greet", "x"],
    "send": ["send", "1", "greeter/greet", "x"],
    "signal": ["signal", INVOCATION_ID, "17", "v"],
    "run": ["run", "1"],
    "propose": ["propose", "1", "v"],
    "propose-failure": ["propose-failure", "1", "500", "no"],
    "attach": ["attach", INVOCATION_ID, "1"],
    "get-output": ["get-output", INVOCATION_ID, "1"],
    "complete": ["complete", AWAKEABLE, "v"],
    "answer": ["answer", INVOCATION_ID, "v"],
    "signal-workflow": ["signal-workflow", "orders", "o-1", "coupon", "v", "1"],
    "publish-event": ["publish-event", "paid", "o-1", "v", "1"],
    "await-event": ["await-event", "paid", "o-1", "1"],
    "withdraw-wait": ["withdraw-wait", "paid", "o-1", "1"],
    "set-aside": ["set-aside", "coupon"],
    "attributes": ["attributes", "customer=c-7"],
    "use-scratch": ["use-scratch", INVOCATION_ID],
    "start": ["start", "1", "7"],
    "progress": ["progress", "1", "v"],
    "suspend": ["suspend", "1"],
    "end": ["end"],
}
READS = {"read-list", "get", "keys", "eager", "eager-keys"}
WRITES = {"set", "clear", "clear-all", "append", "trim"}
PROMISES = {"promise", "peek", "resolve", "reject"}
FORBIDDEN = {
    HandlerType.SERVICE: READS | WRITES | PROMISES | {"answer"},
    HandlerType.EXCLUSIVE: PROMISES | {"answer"},
    HandlerType.SHARED: WRITES | PROMISES | {"answer"},
    HandlerType.WORKFLOW_RUN: set[str](),
    HandlerType.WORKFLOW_SHARED: WRITES | {"answer"},
}
WITH_ATTEMPTS = [kind for kind in HandlerType if kind is not HandlerType.WORKFLOW_UPDATE]  # Its run answers an update.


def test_every_frame_has_a_valid_example() -> None:
    assert set(FRAMES) - {"fail", "log"} == set(GOOD) - {"failure"}  # Log frames are not validated.


def test_every_journal_command_has_a_verb_for_transcripts() -> None:
    assert COMMAND_MESSAGES.keys() - {code for code, _ in FRAMES.values()} == {M.INPUT}


@pytest.mark.parametrize("kind", WITH_ATTEMPTS, ids=lambda kind: kind.name)
@pytest.mark.parametrize("name", GOOD)
def test_each_handler_type_may_send_only_its_own_frames(name: str, kind: HandlerType) -> None:
    frame = frame_of(GOOD[name], lambda text: text)
    if name in FORBIDDEN[kind]:
        with pytest.raises(InvalidFrame, match=M(frame.type).name):
            validate(frame.type, frame.body, kind)
    else:
        match validate(frame.type, frame.body, kind):
            case Waiting() as waiting:
                assert waiting == Waiting((1,))
            case StepResult(step=step):
                assert step == 1
            case int(step):
                assert step == pb.RunCommandMessage.FromString(frame.body).result_completion_id
            case bytes(value):
                assert value == pb.GetEagerStateCommandMessage.FromString(frame.body).value.content
            case StateWrite(key=key, value=value):
                sent = pb.SetStateCommandMessage.FromString(frame.body)
                assert (key, value) == (sent.key, sent.value.content)
            case Output(value=value, failure=failure):
                result = pb.OutputCommandMessage.FromString(frame.body)
                assert value == (result.value.content if result.HasField("value") else None)
                assert (failure is not None) == result.HasField("failure")
            case message:
                assert message.SerializeToString() == frame.body


def call(**fields: object) -> Message:
    return pb.CallCommandMessage(**{"service_name": "s", "handler_name": "h", **fields})  # type: ignore[arg-type]


BAD: dict[str, tuple[int, Message | bytes, str]] = {
    "undecodable": (M.OUTPUT, b"\xff\xff\xff", "Output: the body of 3 bytes can't be decoded"),
    "invalid UTF-8": (M.PEEK_PROMISE, b"\x0a\x01\xff", "PeekPromise: the body of 3 bytes can't be decoded"),
    "unknown type": (0x0499, b"", "0x0499 is not one that an endpoint may send"),
    "input": (M.INPUT, b"", "0x0400 is not one that an endpoint may send"),
    "notification": (M.SLEEP_COMPLETION, b"", "0x800c is not one that an endpoint may send"),
    "error is not stored": (M.ERROR, b"", "0x0002 is not one that an endpoint may send"),
    "empty suspension": (M.SUSPENSION, b"", "Suspension: it names nothing"),
    "suspension of V7": (M.SUSPENSION, pb.SuspensionMessage(awaiting_on=pb.Future()), "Suspension: it names nothing"),
    "output without a result": (M.OUTPUT, b"", "Output: neither value nor failure is set"),
    "empty proposal": (
        M.PROPOSE_RUN_COMPLETION,
        b"",
        "ProposeRunCompletion: neither value nor failure is set",
    ),
    "promise without a result": (M.COMPLETE_PROMISE, b"", "CompletePromise: neither value nor failure is set"),
    "awakeable without a result": (
        M.COMPLETE_AWAKEABLE,
        pb.CompleteAwakeableCommandMessage(awakeable_id=AWAKEABLE),
        "CompleteAwakeable: neither value nor failure is set",
    ),
    "awakeable id": (
        M.COMPLETE_AWAKEABLE,
        pb.CompleteAwakeableCommandMessage(awakeable_id="sign_1x", value=pb.Value()),
        "CompleteAwakeable: not an awakeable id",
    ),
    "awakeable with a reserved number": (
        M.COMPLETE_AWAKEABLE,
        pb.CompleteAwakeableCommandMessage(awakeable_id=encode_awakeable_id(bytes(24), 1), value=pb.Value()),
        "signal 1 is reserved",
    ),
    "signal to a malformed id": (
        M.SEND_SIGNAL,
        pb.SendSignalCommandMessage(target_invocation_id="inv_1x", idx=1),
        "SendSignal: not an invocation id",
    ),
    "signal without a name": (
        M.SEND_SIGNAL,
        pb.SendSignalCommandMessage(target_invocation_id=INVOCATION_ID),
        "SendSignal: neither number nor name",
    ),
    "call without a service": (M.CALL, call(service_name=""), "Call: service and handler must be named"),
    "call with an empty idempotency key": (M.CALL, call(idempotency_key=""), "Call: the idempotency key is empty"),
    "attach without a target": (M.ATTACH_INVOCATION, b"", "AttachInvocation: no target is set"),
    "attach to a malformed id": (
        M.ATTACH_INVOCATION,
        pb.AttachInvocationCommandMessage(invocation_id="x"),
        "AttachInvocation: not an invocation id",
    ),
    "output of an empty idempotency key": (
        M.GET_INVOCATION_OUTPUT,
        pb.GetInvocationOutputCommandMessage(idempotent_request_target=pb.IdempotentRequestTarget()),
        "GetInvocationOutput: the idempotency key is empty",
    ),
    "long state key": (
        M.SET_STATE,
        pb.SetStateCommandMessage(key=b"k" * 1025),
        "SetState: the state key has 1025 bytes, the limit is 1024",
    ),
    "append without items": (M.APPEND_LIST, pb.AppendListCommandMessage(key=b"k"), "AppendList: it has 0 items"),
    "append of too many items": (M.APPEND_LIST, pb.AppendListCommandMessage(items=[b""] * 1001), "it has 1001 items"),
    "trim without a count": (M.TRIM_LIST, pb.TrimListCommandMessage(key=b"k"), "TrimList: neither drop nor keep"),
    "attribute without a name": (
        M.SET_ATTRIBUTES,
        pb.SetAttributesCommandMessage(attributes=[pb.Attribute(text="c-7")]),
        "SetAttributes: '' can't be the name of an attribute",
    ),
    "long attribute": (
        M.SET_ATTRIBUTES,
        pb.SetAttributesCommandMessage(attributes=[pb.Attribute(name="customer", text="ü" * 513)]),
        "SetAttributes: the attribute customer has 1026 bytes, the limit is 1024",
    ),
    "attribute that is no number": (
        M.SET_ATTRIBUTES,
        pb.SetAttributesCommandMessage(attributes=[pb.Attribute(name="amount", number=math.nan)]),
        "the attribute amount is not a finite number",
    ),
    "long promise name": (
        M.GET_PROMISE,
        pb.GetPromiseCommandMessage(key="ü" * 513),
        "GetPromise: the promise's name has 1026 bytes, the limit is 1024",
    ),
    "long signal name": (
        M.SEND_SIGNAL,
        pb.SendSignalCommandMessage(target_invocation_id=INVOCATION_ID, name="n" * 1025),
        "SendSignal: the signal's name has 1025 bytes, the limit is 1024",
    ),
}


@pytest.mark.parametrize("name", BAD)
def test_an_invalid_frame_is_refused_with_its_name_and_problem(name: str) -> None:
    code, body, expected = BAD[name]
    raw = body if isinstance(body, bytes) else body.SerializeToString()
    with pytest.raises(InvalidFrame) as caught:
        validate(code, raw, HandlerType.WORKFLOW_RUN)
    assert expected in str(caught.value)


def test_malformed_scopes_and_limit_keys_are_refused() -> None:
    assert validate(M.CALL, call(scope="a", limit_key="l/m", key="k").SerializeToString(), HandlerType.SERVICE)
    for fields, expected in (
        ({"scope": "a b"}, "the scope 'a b' must have"),
        ({"limit_key": "l"}, "a limit key needs a scope"),
        ({"scope": "a", "limit_key": "l/m/n"}, "more than two parts"),
    ):
        with pytest.raises(InvalidFrame, match=expected):
            validate(M.CALL, call(**fields).SerializeToString(), HandlerType.SERVICE)


@pytest.mark.parametrize("seed", range(5))
def test_a_proposal_becomes_the_completion_that_protobuf_would_encode(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(200):
        step, details = rng.choice((1, 127, 128, 20_000, 2**32 - 1)), rng.randbytes(rng.choice((0, 0, 5, 200)))
        proposal = pb.ProposeRunCompletionMessage(result_completion_id=step, details=details)
        expected = pb.Notification(completion_id=step, details=details)
        if rng.random() < 0.2:
            proposal.failure.code = expected.failure.code = rng.choice((0, 409))
        else:
            proposal.value = expected.value.content = rng.randbytes(rng.choice((0, 1, 125, 126, 127, 128, 16_384)))
        result = validate(M.PROPOSE_RUN_COMPLETION, proposal.SerializeToString(), HandlerType.SERVICE)
        assert result == StepResult(step, encode_frame(M.RUN_COMPLETION, expected.SerializeToString()))
