"""The causes that ExplainInvocation reports, and how it follows them from one invocation to the next."""

from __future__ import annotations

import pytest

from holdfast._handler.journal.mismatch import explain_mismatch
from holdfast_cluster.cli.invocations.commands import show_explanation
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import (
    AttemptFailed,
    Effects,
    Failure,
    HandlerType,
    Pause,
    PauseInvocation,
    ResolvedCall,
    ResolvedEvent,
    Retry,
    StoredFrame,
    Target,
)
from holdfast_proto import admin_pb2
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.admin.conftest import NOW_MS, MemoryNode
from tests.cluster.explaining import explain_now


def explained(node: MemoryNode, invocation_id: bytes) -> admin_pb2.Explanation:
    return explain_now(node.processors, invocation_id)


def sentences(node: MemoryNode, invocation_id: bytes) -> list[str]:
    causes = explained(node, invocation_id).invocations[0].causes
    assert all(cause.since_ms >= NOW_MS and (cause.remedy or cause.leads_to) for cause in causes)
    return [f"{cause.text} → {cause.remedy}" for cause in causes]


def call(number: int, service: str, key: str) -> StoredFrame:
    message = pb.CallCommandMessage(
        service_name=service,
        handler_name="run",
        key=key,
        invocation_id_notification_idx=number,
        result_completion_id=number + 1,
    )
    target = Target(service, "run", key, HandlerType.EXCLUSIVE)
    return StoredFrame(M.CALL, message.SerializeToString(), ResolvedCall(target))


def suspend(**waiting: list[int] | list[str]) -> StoredFrame:
    return StoredFrame(M.SUSPENSION, pb.SuspensionMessage(**waiting).SerializeToString())  # type: ignore[arg-type]


def test_a_wait_for_an_event_is_explained_until_it_is_withdrawn(node: MemoryNode) -> None:
    waiting = node.invoke(1)
    resolved = ResolvedCall(Target("s", "h", None, HandlerType.SERVICE), event=ResolvedEvent())
    waits = [pb.AwaitEventCommandMessage(event="paid", key=f"o/{n}", result_completion_id=n) for n in (1, 2)]
    withdrawal = pb.WithdrawEventWaitCommandMessage(event="paid", key="o/1", wait=1)
    frames = [StoredFrame(M.AWAIT_EVENT, each.SerializeToString(), resolved) for each in waits]
    node.effects(waiting, *frames, StoredFrame(M.WITHDRAW_EVENT_WAIT, withdrawal.SerializeToString()))
    node.of(waiting).is_leading, node.of(waiting).leader = False, "node-2"
    [cause] = explained(node, waiting).invocations[0].causes
    assert cause.text == "it waits for the event paid['o/2']"
    assert cause.remedy.endswith("POST /holdfast/events/paid/o%2F2")


def test_timers_and_signals_are_explained_with_their_remedies(node: MemoryNode) -> None:
    waiting = node.invoke(1)
    sleep = pb.SleepCommandMessage(wake_up_time=NOW_MS + 60_000, result_completion_id=1)
    frames = (
        StoredFrame(M.SLEEP, sleep.SerializeToString()),
        suspend(waiting_completions=[1], waiting_signals=[1, 17], waiting_named_signals=["go"]),
    )
    node.effects(waiting, *frames)
    timer, awakeable, signal = sentences(node, waiting)
    assert "it sleeps until 2023-11-14 22:14:20.000 UTC" in timer
    assert "it waits for its awakeable sign_1" in awakeable
    assert "holdfast awakeables resolve sign_1" in awakeable
    assert "it waits for the signal 'go'" in signal


def test_failures_are_explained_with_their_error_and_next_attempt(node: MemoryNode) -> None:
    failing = node.invoke(1)
    refused = Failure(503, "connection refused")
    node.of(failing).submit(AttemptFailed(failing, 1, refused, Retry(NOW_MS + 60_000)))
    (words,) = sentences(node, failing)
    assert words.startswith(
        "attempt 1 failed with 503: connection refused; the next attempt is due at 2023-11-14 22:14"
    )
    node.of(failing).submit(PauseInvocation(failing))
    (words,) = sentences(node, failing)
    assert words.startswith("an operator paused it → it stays paused")

    orphaned = node.invoke(3)
    removed = Failure(404, "deployment 'dp_1' is not registered")
    node.of(orphaned).submit(AttemptFailed(orphaned, 1, removed, Retry(NOW_MS + 60_000)))
    (words,) = sentences(node, orphaned)
    assert "or move it to the code that is deployed now: `holdfast invocations resume inv_1" in words

    slow = node.invoke(4)
    silent = Failure(504, "the endpoint did not suspend: no frame for 600 s after it was asked to")
    node.of(slow).submit(AttemptFailed(slow, 1, silent, Retry(NOW_MS + 60_000)))
    (words,) = sentences(node, slow)
    assert "or allow more time: `holdfast services configure " in words

    used_up = node.invoke(2)
    node.of(used_up).submit(AttemptFailed(used_up, 1, refused, Pause()))
    (words,) = sentences(node, used_up)
    assert "it is paused, because attempt 1 failed with 503" in words
    assert "--on auto" in words


def why_paused(node: MemoryNode, message: str, capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Return the lines that `why` prints between the status and the remedy."""
    paused = node.invoke(1)
    node.of(paused).submit(AttemptFailed(paused, 1, Failure(570, message), Pause()))
    show_explanation(explained(node, paused))
    return capsys.readouterr().out.splitlines()[1:-1]


def test_why_prints_every_line_of_a_mismatch(node: MemoryNode, capsys: pytest.CaptureFixture[str]) -> None:
    recorded, now = (pb.CallCommandMessage(parameter=each * 300).SerializeToString() for each in (b"a", b"b"))
    message = explain_mismatch("inv_1", 0, M.CALL, recorded, M.CALL, now, "app.py:7").text()
    first, *rest = why_paused(node, message, capsys)
    assert message.splitlines()[0] in first
    assert rest == [f"    | {line}" for line in message.splitlines()[1:]]


def test_why_escapes_controls_and_marks_further_lines(node: MemoryNode, capsys: pytest.CaptureFixture[str]) -> None:
    first, second = why_paused(node, "a\x1b[31m\r\n→ b\x9b\u2028\u202e", capsys)
    assert r"a\x1b[31m\r" in first
    assert second == r"    | → b\x9b\u2028\u202e"


def test_causes_are_followed_through_calls_and_locks_across_partitions(node: MemoryNode) -> None:
    holder = node.invoke(1, "counter", key="k")
    node.effects(holder, suspend(waiting_signals=[17]))
    behind = node.invoke(2, "counter", key="k")
    caller = node.invoke(3)
    node.effects(caller, call(1, "counter", "k"), suspend(waiting_completions=[2]))
    partition = node.of(caller)
    for _, message in list(partition.storage.scan(t.OUTBOX, node.of(holder).partition.to_bytes(2, "big"))):
        node.of(holder).submit(message)  # Deliver the message in place of the outbox.
    explanation = explained(node, caller)
    first, callee, last = explanation.invocations
    assert first.causes[0].text.startswith("it waits for its call of counter/k/run")
    assert first.causes[0].leads_to == callee.invocation.id
    assert callee.causes[0].text == f"{encode_invocation_id(holder)} holds counter/k, and 1 more are before it"
    assert last.invocation.id == encode_invocation_id(holder) != encode_invocation_id(behind)
    assert "awakeable" in last.causes[0].text
    assert not explanation.deadlock


def test_a_deadlock_is_detected(node: MemoryNode) -> None:
    first, second = node.invoke(1, "counter", key="a"), node.invoke(2, "counter", key="b")
    for caller, key in ((first, "b"), (second, "a")):
        node.effects(caller, call(1, "counter", key), suspend(waiting_completions=[2]))
    for source in node.partitions.values():
        for target in node.partitions.values():
            for _, message in list(source.storage.scan(t.OUTBOX, target.partition.to_bytes(2, "big"))):
                target.submit(message)
    deadlock = explained(node, first).deadlock
    assert {encode_invocation_id(first), encode_invocation_id(second)} < set(deadlock)
    assert len(deadlock) == 4


def test_a_partition_without_leader_is_the_first_cause(node: MemoryNode) -> None:
    waiting = node.invoke(1)
    node.of(waiting).is_leading = False
    causes = explained(node, waiting).invocations[0].causes
    assert "knows no leader of its partition" in causes[0].text
    assert "its handler runs" in causes[1].text


def test_equal_causes_are_counted(node: MemoryNode) -> None:
    caller = node.invoke(1)
    calls = [call(2 * number + 1, "counter", f"k{number}") for number in range(300)]
    results = [2 * number + 2 for number in range(300)]
    node.of(caller).submit(Effects(caller, 1, (*calls, suspend(waiting_completions=results)), "dp_1"))
    first = explained(node, caller).invocations[0]
    assert sum(cause.similar for cause in first.causes) == first.more_causes == 298, "local and undelivered calls"


def test_a_wait_for_a_result_leads_to_its_invocation(node: MemoryNode) -> None:
    waiting, other = node.invoke(1), encode_invocation_id(node.invoke(2))
    attach = pb.AttachInvocationCommandMessage(invocation_id=other, result_completion_id=1).SerializeToString()
    node.effects(waiting, StoredFrame(M.ATTACH_INVOCATION, attach), suspend(waiting_completions=[1]))
    first, second = explained(node, waiting).invocations
    assert (first.causes[0].kind, second.invocation.id) == (admin_pb2.Cause.RESULT, other)
