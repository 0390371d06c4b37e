"""Journal entries as JSON for Restate's clients. The expected strings are responses of restate-server 1.8.1."""

from __future__ import annotations

import json

import pytest

from holdfast_cluster.admin.sql.scan.journal_json import (
    FULL_ENTRY_BYTES_MAX,
    full_json,
    future_json,
    lite_json,
    restate_error_code,
    waiting_json,
)
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.endpoints.http.stream import REFUSED
from holdfast_partition_processor.machine.invocation.suspension import parse
from holdfast_partition_processor.model.command import Failure
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M

CALLEE = "inv_1callee"
ENTRIES = [
    (M.INPUT, pb.InputCommandMessage(), '{"Command":{"Input":{}}}'),
    (M.OUTPUT, pb.OutputCommandMessage(failure=pb.Failure(code=1)), '{"Command":{"Output":{"result":"Failure"}}}'),
    (
        M.SLEEP,
        pb.SleepCommandMessage(wake_up_time=5, result_completion_id=1, name="nap"),
        '{"Command":{"Sleep":{"wake_up_time":5,"completion_id":1,"name":"nap"}}}',
    ),
    (
        M.ONE_WAY_CALL,
        pb.OneWayCallCommandMessage(service_name="S", handler_name="h", scope="x", invocation_id_notification_idx=1),
        '{"Command":{"OneWayCall":{"invocation_id":"inv_1callee",'
        '"invocation_target":{"Service":{"name":"S","handler":"h","scope":"x"}},'
        '"invoke_time":0,"invocation_id_completion_id":1}}}',
    ),
    (
        M.SEND_SIGNAL,
        pb.SendSignalCommandMessage(target_invocation_id="inv_1a", idx=20, void=pb.Void(), entry_name="e"),
        '{"Command":{"SendSignal":{"target_invocation_id":"inv_1a","signal_id":{"Index":20},"result":"Void","name":"e"}}}',
    ),
    (
        M.SLEEP_COMPLETION,
        pb.Notification(completion_id=1, void=pb.Void()),
        '{"Notification":{"ty":{"Completion":"Sleep"},"id":{"CompletionId":1},"result":"Void"}}',
    ),
    (
        M.CALL_INVOCATION_ID_COMPLETION,
        pb.Notification(completion_id=1, invocation_id="inv_1a"),
        '{"Notification":{"ty":{"Completion":"CallInvocationId"},"id":{"CompletionId":1},"result":"InvocationId"}}',
    ),
    (
        M.SIGNAL,
        pb.Notification(signal_name="go", value=pb.Value(content=b"v")),
        '{"Notification":{"ty":"Signal","id":{"SignalName":"go"},"result":"Success"}}',
    ),
]


@pytest.mark.parametrize(("code", "message", "text"), ENTRIES, ids=[text[:40] for _, _, text in ENTRIES])
def test_the_lite_form_of_an_entry_has_no_payload(code: int, message: pb.InputCommandMessage, text: str) -> None:
    given = lite_json(code, message.SerializeToString(), Catalog.of((), {}), lambda: CALLEE)
    assert given == text
    assert json.loads(text)


FAILURE = pb.Failure(code=4, message="m", metadata=[pb.FailureMetadata(key="a", value="1")])
WHOLE = [
    (
        M.INPUT,
        pb.InputCommandMessage(headers=[pb.Header(key="a", value="b")], value=pb.Value(content=b"\x01\xff")),
        '{"Command":{"Input":{"headers":[{"name":"a","value":"b"}],"payload":[1,255],"name":""}}}',
    ),
    (
        M.OUTPUT,
        pb.OutputCommandMessage(failure=FAILURE),
        '{"Command":{"Output":{"result":{"Failure":{"code":4,"message":"m","metadata":[{"key":"a","value":"1"}]}},"name":""}}}',
    ),
    (
        M.SET_STATE,
        pb.SetStateCommandMessage(key=b"k", value=pb.Value(content=b"7")),
        '{"Command":{"SetState":{"key":"k","value":[55],"name":""}}}',
    ),
    (
        M.GET_EAGER_STATE_KEYS,
        pb.GetEagerStateKeysCommandMessage(value=pb.StateKeys(keys=[b"a"])),
        '{"Command":{"GetEagerStateKeys":{"state_keys":["a"],"name":""}}}',
    ),
    (
        M.COMPLETE_PROMISE,
        pb.CompletePromiseCommandMessage(key="p", completion_value=pb.Value(content=b"1"), result_completion_id=1),
        '{"Command":{"CompletePromise":{"key":"p","completion_id":1,"value":{"Success":[49]},"name":""}}}',
    ),
    (
        M.CALL,
        pb.CallCommandMessage(
            service_name="S", handler_name="h", parameter=b"1", idempotency_key="i", invocation_id_notification_idx=1,
            result_completion_id=2,
        ),
        '{"Command":{"Call":{"request":{"invocation_id":"inv_1callee","invocation_target":{"Service":{"name":"S",'
        '"handler":"h","scope":null}},"span_context":{"span_context":{"trace_id":[0,0,0,0,0,0,0,0,0,0,0,0,0,0,0,0],'
        '"span_id":[0,0,0,0,0,0,0,0],"trace_flags":0,"is_remote":false,"trace_state":""},"cause":null},"parameter":[49],"headers":[],"idempotency_key":"i",'
        '"completion_retention_duration":{"secs":2592000,"nanos":0},"journal_retention_duration":{"secs":86400,"nanos":0}},'
        '"invocation_id_completion_id":1,"result_completion_id":2,"name":""}}}',
    ),
    (
        M.SLEEP_COMPLETION,
        pb.Notification(completion_id=1, void=pb.Void()),
        '{"Notification":{"Completion":{"Sleep":{"completion_id":1}}}}',
    ),
    (
        M.GET_LAZY_STATE_COMPLETION,
        pb.Notification(completion_id=1, void=pb.Void()),
        '{"Notification":{"Completion":{"GetLazyState":{"completion_id":1,"result":"Void"}}}}',
    ),
    (
        M.CALL_INVOCATION_ID_COMPLETION,
        pb.Notification(completion_id=1, invocation_id="inv_1a"),
        '{"Notification":{"Completion":{"CallInvocationId":{"completion_id":1,"invocation_id":"inv_1a"}}}}',
    ),
    (
        M.SIGNAL,
        pb.Notification(signal_id=17, value=pb.Value(content=b"v")),
        '{"Notification":{"Signal":{"id":{"Index":17},"result":{"Success":[118]}}}}',
    ),
]  # fmt: skip


@pytest.mark.parametrize(("code", "message", "text"), WHOLE, ids=[text[:40] for _, _, text in WHOLE])
def test_the_full_form_of_an_entry_has_its_payload(code: int, message: pb.InputCommandMessage, text: str) -> None:
    assert full_json(code, message.SerializeToString(), Catalog.of(()), lambda: CALLEE) == text


def test_a_large_entry_has_no_full_form() -> None:
    large = pb.InputCommandMessage(value=pb.Value(content=bytes(FULL_ENTRY_BYTES_MAX))).SerializeToString()
    assert full_json(M.INPUT, large, Catalog.of(()), lambda: None) is None


def test_holdfast_specific_and_malformed_entries_have_no_json() -> None:
    assert lite_json(M.SET_ATTRIBUTES, b"", Catalog.of((), {}), lambda: None) is None
    assert lite_json(M.SLEEP, b"\xff", Catalog.of((), {}), lambda: None) is None


def test_awaited_futures_form_a_tree() -> None:
    later = pb.Future(waiting_completions=[3, 4], combinator_type=pb.FIRST_COMPLETED)
    all_ = pb.Future(
        waiting_completions=[2], waiting_named_signals=["x"], nested_futures=[later],
        combinator_type=pb.ALL_SUCCEEDED_OR_FIRST_FAILED,
    )  # fmt: skip
    future = pb.Future(waiting_signals=[1], nested_futures=[all_], combinator_type=pb.FIRST_COMPLETED)
    text = (
        '{"FirstCompleted":[{"Single":{"SignalIndex":1}},{"AllSucceededOrFirstFailed":[{"Single":{"CompletionId":2}},'
        '{"Single":{"SignalName":"x"}},{"FirstCompleted":[{"Single":{"CompletionId":3}},{"Single":{"CompletionId":4}}]}]}]}'
    )
    assert future_json(future) == text
    assert waiting_json(parse(pb.SuspensionMessage(awaiting_on=future).SerializeToString())) == text
    flat = pb.SuspensionMessage(waiting_completions=[1], waiting_signals=[17, 1])
    singles = '{"Single":{"CompletionId":1}},{"Single":{"SignalIndex":17}},{"Single":{"SignalIndex":1}}'
    assert waiting_json(parse(flat.SerializeToString())) == f'{{"FirstCompleted":[{singles}]}}'


@pytest.mark.parametrize(
    ("code", "message", "documented_as"),
    [
        (500, "boom", "RT0007"), (570, "another command", "RT0016"), (503, "out of order", "RT0007"),
        (503, f"http://a {REFUSED} 503: full", "RT0023"), (404, f"http://a {REFUSED} 404", "RT0012"),
        (500, f"RuntimeError: the bank {REFUSED} 503", "RT0007"), (571, f"http://a {REFUSED} 302", "RT0012"),
        (502, f"the app crashed or was cut off while its handler ran: http://a {REFUSED} 502", "RT0010"),
    ],
)  # fmt: skip
def test_failures_map_to_restates_error_codes(code: int, message: str, documented_as: str) -> None:
    assert restate_error_code(Failure(code, message)) == documented_as
