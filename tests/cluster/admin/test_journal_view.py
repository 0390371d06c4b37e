"""The descriptions of journal frames."""

from __future__ import annotations

from typing import Any

import pytest

from holdfast_cluster.admin.access.redaction import redact
from holdfast_cluster.admin.invocations.journal_view import describe, entry, type_name
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import encode_frame, is_command


def value(text: str) -> pb.Value:
    return pb.Value(content=text.encode())


@pytest.mark.parametrize(
    ("code", "message", "detail"),
    [
        (M.INPUT, pb.InputCommandMessage(value=value('{"a": 1}')), '{"a": 1}'),
        (
            M.OUTPUT,
            pb.OutputCommandMessage(failure=pb.Failure(code=402, message="no money")),
            "failed with 402: no money",
        ),
        (M.SET_STATE, pb.SetStateCommandMessage(key=b"n", value=value("7")), "n = 7"),
        (M.GET_EAGER_STATE, pb.GetEagerStateCommandMessage(key=b"n", void=pb.Void()), "n is not set"),
        (M.SLEEP, pb.SleepCommandMessage(wake_up_time=1_700_000_000_123), "until 2023-11-14 22:13:20.123 UTC"),
        (M.CALL, pb.CallCommandMessage(service_name="s", handler_name="h", key="k", parameter=b"1"), "s/k/h 1"),
        (
            M.ONE_WAY_CALL,
            pb.OneWayCallCommandMessage(service_name="s", handler_name="h", invoke_time=1_700_000_000_000),
            "s/h at 2023-11-14 22:13:20.000 UTC (empty)",
        ),
        (M.SEND_SIGNAL, pb.SendSignalCommandMessage(target_invocation_id="inv_1x", idx=1), "cancel inv_1x"),
        (M.COMPLETE_PROMISE, pb.CompletePromiseCommandMessage(key="ok", completion_value=value("true")), "ok: true"),
        (M.SLEEP_COMPLETION, pb.Notification(completion_id=3, void=pb.Void()), "done"),
        (M.SIGNAL, pb.Notification(signal_id=1, void=pb.Void()), "cancelled by an operator or a caller"),
        (M.SIGNAL, pb.Notification(signal_id=17, value=value("1")), "awakeable 17 completed: 1"),
        (M.RUN_COMPLETION, pb.Notification(completion_id=1, value=pb.Value(content=b"\xff\x00")), "(2 bytes)"),
    ],
)
def test_a_frame_is_summarized(code: int, message: Any, detail: str) -> None:
    assert describe(code, message.SerializeToString()).detail == detail


def test_type_names() -> None:
    assert type_name(M.RUN) == "Command: Run"
    assert type_name(M.SLEEP_COMPLETION) == "Notification: Sleep"
    assert type_name(0x0499) == "Command: type 0x0499"


@pytest.mark.parametrize("code", [code for code in M if is_command(code)])
def test_every_command_type_has_a_formatter(code: int) -> None:
    assert "bytes)" not in describe(code, b"").detail


@pytest.mark.parametrize("code", [*M, 0x0499, 0xBEEF])
@pytest.mark.parametrize("body", [b"", b"\xff\xff\xff", b"\x0a\xff", bytes(range(64))])
def test_unknown_and_malformed_frames_are_described_without_an_error(code: int, body: bytes) -> None:
    shown = entry(3, encode_frame(code, body), 5, lambda number: False)
    assert shown.index == 3
    assert shown.raw == body
    assert len(shown.detail) <= 200


def test_a_command_is_open_until_its_notification_arrives() -> None:
    frame = encode_frame(M.RUN, pb.RunCommandMessage(result_completion_id=4).SerializeToString())
    assert not entry(1, frame, 0, lambda number: False).completed
    assert entry(1, frame, 0, lambda number: number == 4).completed


@pytest.mark.parametrize(
    ("code", "message", "subject"),
    [
        (M.SET_STATE, pb.SetStateCommandMessage(key=b"a = b", value=pb.Value(content=b'"secret"')), "a = b"),
        (M.TRIM_LIST, pb.TrimListCommandMessage(key=b"what is new", keep=1), "what is new"),
        (
            M.CALL,
            pb.CallCommandMessage(service_name="s", handler_name="h", key="a b", parameter=b'"secret"'),
            "s/a b/h",
        ),
        (M.RUN, pb.RunCommandMessage(name="pay"), ""),
    ],
)
def test_an_entry_names_its_subject_and_a_restricted_token_sees_no_more_of_it_than_of_the_detail(
    code, message, subject
):
    shown = entry(1, encode_frame(code, message.SerializeToString()), 0, lambda number: True)
    assert (shown.subject, shown.detail.startswith(subject)) == (subject, True)
    redact(shown)
    assert shown.detail.startswith(shown.subject)
    assert "secret" not in shown.detail


FAILURE = pb.Failure(code=418, message="secret")


@pytest.mark.parametrize(
    ("code", "message", "visible"),
    [
        (M.OUTPUT, pb.OutputCommandMessage(failure=FAILURE), "failed with 418: (hidden)"),
        (M.OUTPUT, pb.OutputCommandMessage(value=value("failed with 4111: x")), "(hidden)"),
        (M.RUN_COMPLETION, pb.Notification(completion_id=1, failure=FAILURE), "failed with 418: (hidden)"),
        (M.RUN_COMPLETION, pb.Notification(completion_id=1, value=value("signal 4111: x")), "(hidden)"),
        (M.SIGNAL, pb.Notification(signal_id=1), "cancelled by an operator or a caller"),
        (M.SIGNAL, pb.Notification(signal_id=1, failure=FAILURE), "cancelled: failed with 418: (hidden)"),
        (M.SIGNAL, pb.Notification(signal_id=2, value=value("secret")), "signal 2: (hidden)"),
        (M.SIGNAL, pb.Notification(signal_id=17, failure=FAILURE), "awakeable 17 completed: failed with 418: (hidden)"),
        (M.SIGNAL, pb.Notification(signal_name="go", value=value("cancelled by an operator or a caller")), "(hidden)"),
        (M.CALL, pb.CallCommandMessage(service_name="s", handler_name="h", key="a b"), "s/a b/h (hidden)"),
        (M.ONE_WAY_CALL, pb.OneWayCallCommandMessage(service_name="s", handler_name="h"), "s/h (hidden)"),
        (M.PUBLISH_EVENT, pb.PublishEventCommandMessage(event="paid", key="k"), "paid['k'] (hidden)"),
        (M.SET_STATE, pb.SetStateCommandMessage(key=b"secret", value=value("1")), "(hidden)"),
        (M.GET_PROMISE, pb.GetPromiseCommandMessage(key="approved"), "approved"),
    ],
)
def test_what_a_restricted_token_sees_follows_from_the_fields_of_an_entry(code, message, visible):
    shown = entry(1, encode_frame(code, message.SerializeToString()), 0, lambda number: True)
    redact(shown)
    assert (shown.detail, "secret" in str(shown)) == (visible, False)
