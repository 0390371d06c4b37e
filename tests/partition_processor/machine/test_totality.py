"""`apply` is total: any decodable batch results in storable rows, which are the same on every replica."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import Outcome, Reply
from holdfast_partition_processor.model.features.event import Audience
from holdfast_partition_processor.model.features.record_marks import Mark, MarkRecords, SequenceMarks
from holdfast_partition_processor.model.ids import limit_id, topic_id
from holdfast_partition_processor.model.limits.flow import Flow, Limit, LimitRule, LimitRules, Use
from holdfast_partition_processor.model.limits.gathering import GatherRule, Member, Stamp, Verdict
from holdfast_partition_processor.model.limits.hold import FIRST_TICKET, HoldRequest, Node, NodeKind, Victim
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.model.operations.audit import AuditOutcome, AuditRecord
from holdfast_partition_processor.model.operations.failed_work import DEFAULT_RETENTION_MS, FailureBounds, FailureRules
from holdfast_partition_processor.model.operations.job import Job, JobState, PartStage
from holdfast_partition_processor.model.operations.namespace import Content, Namespace, Quotas
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.names.identifiers import encode_awakeable_id, encode_invocation_id

IDS = [bytes([n]) * 24 for n in (0, 3, 0x80, 0xFF)]
ids = st.sampled_from(IDS) | st.binary(max_size=30)
numbers = st.sampled_from([0, 1, 2, 17, -1, 2**16, 2**32, 2**63 - 1, 2**64 - 1, -(2**63)]) | st.integers(0, 20)
table_names = st.sampled_from([each.name for each in t.ALL_TABLES])
texts = st.sampled_from(["", "a", "k"]) | st.text(max_size=5)
bodies = st.binary(max_size=12)
failures = st.builds(c.Failure, numbers, texts, st.just(()) | st.just((("k", "v"),)))
targets = st.builds(c.Target, texts, texts, st.none() | texts, st.sampled_from(c.HandlerType))
sinks = st.builds(c.ResponseSink, ids, numbers, st.sampled_from([0x800D, 0x8012]) | numbers, numbers)
refusals = st.sampled_from([None, c.Failure(400, "invalid")])
threads = st.none() | st.builds(c.ReportedThread, st.just("dp"), st.sampled_from(["", "w1"]), st.booleans())
resolved = st.none() | st.builds(c.ResolvedCall, targets, numbers, numbers, refusal=refusals, thread=threads)

small = st.integers(0, 5)
jobs = st.builds(Job, texts, bodies, bodies, texts, st.none(), numbers, st.just(()), small, st.sampled_from(JobState))
job_actions = st.none() | st.builds(c.Kill, ids) | st.builds(c.Cancel, ids) | st.builds(c.RestartInvocation, ids, ids)
record_ids = st.sampled_from([b"", b"a" * 16, b"b" * 16])
audit_records = st.builds(AuditRecord, record_ids, numbers, texts, texts, texts, texts, st.sampled_from(AuditOutcome))
names = st.sampled_from([encode_invocation_id(raw) for raw in IDS] + ["", "inv_1x"])
messages = st.one_of(
    st.builds(lambda n: (MessageType.RUN, pb.RunCommandMessage(result_completion_id=n)), small),
    st.builds(
        lambda n: (
            MessageType.PROPOSE_RUN_COMPLETION,
            pb.ProposeRunCompletionMessage(result_completion_id=n, value=b""),
        ),
        small,
    ),
    st.builds(
        lambda n, at: (MessageType.SLEEP, pb.SleepCommandMessage(result_completion_id=n, wake_up_time=at)),
        small,
        st.sampled_from([0, 5, 2**64 - 1]),
    ),
    st.builds(
        lambda n, at: (
            MessageType.CALL,
            pb.CallCommandMessage(
                service_name="s", handler_name="h", invocation_id_notification_idx=n, result_completion_id=at
            ),
        ),
        small,
        small,
    ),
    st.builds(
        lambda n, at: (
            MessageType.ONE_WAY_CALL,
            pb.OneWayCallCommandMessage(
                service_name="s", handler_name="h", invocation_id_notification_idx=n, invoke_time=at
            ),
        ),
        small,
        st.sampled_from([0, 5, 2**64 - 1]),
    ),
    st.builds(
        lambda who, n: (MessageType.SEND_SIGNAL, pb.SendSignalCommandMessage(target_invocation_id=who, idx=n)),
        names,
        st.sampled_from([0, 1, 17, 2**32 - 1]),
    ),
    st.builds(
        lambda raw, n: (
            MessageType.COMPLETE_AWAKEABLE,
            pb.CompleteAwakeableCommandMessage(awakeable_id=encode_awakeable_id(raw, n), value=pb.Value()),
        ),
        st.sampled_from(IDS),
        st.sampled_from([1, 17, 2**32 - 1]),
    ),
    st.builds(
        lambda who, n: (
            MessageType.ATTACH_INVOCATION,
            pb.AttachInvocationCommandMessage(invocation_id=who, result_completion_id=n),
        ),
        names,
        small,
    ),
    st.builds(lambda n: (MessageType.GET_PROMISE, pb.GetPromiseCommandMessage(result_completion_id=n)), small),
    st.builds(
        lambda n: (
            MessageType.COMPLETE_PROMISE,
            pb.CompletePromiseCommandMessage(result_completion_id=n, completion_failure=pb.Failure()),
        ),
        small,
    ),
    st.builds(lambda n: (MessageType.SUSPENSION, pb.SuspensionMessage(waiting_completions=[n])), small),
    st.just((MessageType.SET_STATE, pb.SetStateCommandMessage(key=b"", value=pb.Value()))),
    st.just((MessageType.CLEAR_ALL_STATE, pb.ClearAllStateCommandMessage())),
    st.just((MessageType.APPEND_LIST, pb.AppendListCommandMessage(key=b"l", items=[b"", b"1"]))),
    st.builds(
        lambda count: (MessageType.TRIM_LIST, pb.TrimListCommandMessage(key=b"l", drop=count)), st.integers(0, 3)
    ),
    st.builds(
        lambda start, number: (
            MessageType.READ_LIST,
            pb.ReadListCommandMessage(key=b"l", start=start, result_completion_id=number),
        ),
        st.sampled_from((-(2**63), -1, 0, 1, 2**63 - 1)),
        st.integers(0, 4),
    ),
    st.builds(
        lambda number, timeout_ms: (
            MessageType.ACQUIRE_PERMIT,
            pb.AcquirePermitCommandMessage(result_completion_id=number, timeout_ms=timeout_ms),
        ),
        st.integers(0, 4),
        st.sampled_from((None, 0, 1, 2**64 - 1)),
    ),
    st.builds(
        lambda number, work: (
            MessageType.RELEASE_PERMIT,
            pb.ReleasePermitCommandMessage(acquisition=number, steps=work, awaited=work, calls=work),
        ),
        st.integers(0, 4),
        st.lists(st.integers(0, 4), max_size=2),
    ),
    st.builds(
        lambda n: (
            MessageType.PUBLISH_EVENT,
            pb.PublishEventCommandMessage(event="e", key="k", result_completion_id=n),
        ),
        small,
    ),
    st.builds(
        lambda n, cancels, times: (
            MessageType.AWAIT_EVENT,
            pb.AwaitEventCommandMessage(event="e", key="k", result_completion_id=n, cancels=cancels, **times),
        ),
        small,
        st.booleans(),
        st.dictionaries(st.sampled_from(["timeout_ms", "until_ms", "since_ms"]), st.sampled_from([0, 5, 2**64 - 1])),
    ),
    st.builds(
        lambda n: (MessageType.WITHDRAW_EVENT_WAIT, pb.WithdrawEventWaitCommandMessage(event="e", key="k", wait=n)),
        small,
    ),
    st.just((MessageType.OUTPUT, pb.OutputCommandMessage(failure=pb.Failure()))),
    st.builds(
        lambda position, id: (MessageType.SET_ASIDE, pb.SetAsideCommandMessage(position=position, **id)),
        st.integers(0, 1),
        st.sampled_from([{"wait": 1}, {"signal_id": 1}, {"signal_id": 17}, {"name": "a"}, {}]),
    ),
    st.just((MessageType.END, pb.EndMessage())),
)
tickets = st.integers(FIRST_TICKET, FIRST_TICKET + 2) | numbers
resolved_call = st.builds(
    lambda kind: c.ResolvedCall(c.Target("s", "h", None, kind), event=c.ResolvedEvent()),
    st.sampled_from([c.HandlerType.SERVICE]),
)
good_frames = st.builds(
    lambda pair, r: c.StoredFrame(int(pair[0]), pair[1].SerializeToString(), r), messages, resolved_call
)
bad_frames = st.builds(c.StoredFrame, st.sampled_from([int(code) for code in MessageType]) | numbers, bodies, resolved)
frames = good_frames | bad_frames
limits = st.none() | st.builds(Limit, st.none() | numbers, numbers, numbers, numbers)
uses = st.builds(Use, st.sampled_from("ab"), st.builds(Limit, st.none() | small, small, small, small), limits, small)
gather_rules = st.builds(GatherRule, st.just("s/h"), small | numbers, small | numbers, small, numbers, st.booleans())
gathered_flows = st.builds(Flow, gather=gather_rules, is_batch=st.booleans())
flows = (
    st.none() | gathered_flows | st.builds(Flow, st.lists(uses, max_size=2).map(tuple), numbers, texts, small | numbers)
)
members = st.builds(Member, ids, small)
limit_ids = st.sampled_from([limit_id("a"), limit_id("b")]) | bodies
limit_names = st.sampled_from(["a", "s", "s/h", "*", "{}", "a:{}", "a:{input.x}", "{key}", "{", ""])
named_limits = st.lists(st.tuples(limit_names, limits.filter(bool)), max_size=3).map(tuple)
limit_rules = st.builds(
    LimitRules, numbers, named_limits, named_limits, st.tuples(st.tuples(st.just("s/h"), st.tuples(limit_names)))
)
invokes = st.builds(
    c.Invoke, ids, targets, bodies, st.sampled_from(c.InvokedBy), bodies, st.none() | sinks, st.none() | texts,
    numbers, numbers, numbers, small, flow=flows,
)  # fmt: skip
timers = st.builds(t.timer, st.sampled_from(TimerKind), st.sampled_from(IDS), small) | bodies
notifications = bodies | st.builds(
    lambda n: pb.Notification(signal_id=n, void=pb.Void()).SerializeToString(), st.sampled_from([0, 1, 17, 2**32 - 1])
)
specs = st.builds(
    c.ScheduleSpec, texts, targets, bodies, texts, numbers, texts, numbers, numbers, numbers,
    st.sampled_from(c.Overlap), st.sampled_from(c.Missed), numbers,
)  # fmt: skip
times = st.lists(numbers, max_size=3).map(tuple)
topic_ids = st.just(topic_id("e", "k")) | bodies
receivers = st.just(bytes(8)) | bodies
subscribers = st.lists(st.builds(c.Subscriber, targets, st.booleans(), numbers, numbers, flows), max_size=2).map(tuple)
flags = st.booleans()
message_commands = st.one_of(
    st.builds(c.PutSchedule, ids, specs, st.sampled_from(["", "s"]), st.booleans(), small),
    st.builds(c.DropSchedule, ids, st.sampled_from(["", "s"]), small),
    invokes,
    st.builds(c.NotifySignal, ids, notifications, small),
    st.builds(c.Cancel, ids, small),
    st.builds(c.Kill, ids, small, bodies),
    st.builds(c.InvocationResponse, sinks, bodies),
    st.builds(c.Attach, ids, sinks, st.booleans()),
    st.builds(
        c.TakeLimit, limit_ids, ids, uses, numbers, texts, st.booleans(), st.just(0) | numbers, st.none() | numbers
    ),
    st.builds(c.TakeLimit, limit_ids, ids, uses, numbers, step=tickets, hold=st.builds(HoldRequest, numbers, numbers)),
    st.builds(c.HoldAnswered, ids, limit_ids, tickets, numbers | st.just(c.Failure(408, "no permit"))),
    st.builds(c.ReleaseHold, limit_ids, numbers, ids, tickets),
    st.builds(c.LendHold, ids, ids, tickets, texts),
    st.builds(c.ReturnHold, ids, ids, tickets),
    st.builds(
        c.PublishEvent, topic_ids, texts, texts, record_ids, bodies, bodies, subscribers, st.just(Audience()), numbers,
        flags, st.none() | sinks, bodies, bodies, small,
    ),
    st.builds(
        c.AwaitEvent, topic_ids, receivers, sinks, texts, texts, flags, numbers, numbers, numbers, numbers, numbers,
        flags, numbers,
    ),
    st.builds(c.WithdrawWait, topic_ids, receivers, sinks, st.none() | bodies, numbers),
    st.builds(lambda call, failure: c.RefuseCall(call.id, call, failure), invokes, failures),
    st.builds(c.CancelByEvent, ids, small, small, failures),
    st.builds(c.KeepHold, ids, ids, ids, numbers, st.lists(ids, max_size=2).map(tuple)),
    st.builds(
        c.JoinGathering, ids, members, st.builds(Stamp, small, numbers, small), targets, flows.filter(bool), bodies
    ),
    st.builds(c.LeaveGathering, ids, members, st.none() | failures, st.booleans()),
    st.builds(c.GatheringVerdict, ids, small, st.sampled_from(Verdict), ids, bodies, st.none() | failures),
    st.builds(
        c.FindDeadlock,
        ids | limit_ids,
        texts,
        st.lists(st.builds(Node, st.sampled_from(NodeKind), ids | limit_ids, ids, numbers), max_size=2).map(tuple),
        victim=st.none() | st.builds(Victim, numbers, ids, tickets),
    ),
    st.builds(c.EndDeadlock, ids, texts, numbers, st.just(0) | tickets),
    st.builds(c.ReturnGrant, limit_ids, numbers, st.just(b"") | ids),
    st.builds(c.GrantRenewed, ids, limit_ids, numbers, st.booleans()),
    st.builds(c.LimitTaken, ids, limit_ids, grant=st.builds(c.Grant, limit_ids, numbers, numbers, small, numbers)),
    st.builds(c.ReturnGrant, limit_ids, numbers, ids, step=small, weight=numbers),
    st.builds(c.GrantRenewed, ids, limit_ids, numbers, step=small, weight=numbers, delay_ms=numbers),
    st.builds(c.RetainPermit, limit_ids),
    st.builds(c.SettleLimit, limit_ids, numbers, numbers, numbers),
    st.builds(c.LimitTaken, ids, limit_ids, st.just(1), numbers, numbers),
    st.builds(c.FindQueuedCall, ids, ids, numbers, numbers),
    st.builds(c.QueuedCallFound, ids, numbers),
    st.builds(c.LimitTaken, ids, limit_ids),
    st.builds(c.LeaveLimit, limit_ids, st.just(b"") | ids),
)  # fmt: skip
decisions = st.builds(c.Retry, numbers) | st.just(c.Pause()) | st.just(c.GiveUp())
deployments = st.builds(
    c.Deployment, texts, texts, numbers, texts, numbers, numbers,
    st.builds(
        lambda found: (c.Service("s", c.ServiceType.SERVICE, (), schedules=found),), st.tuples(specs) | st.just(())
    ),
    st.just(()) | st.tuples(small),
)  # fmt: skip
commands = st.one_of(
    message_commands,
    st.builds(c.Effects, ids, st.integers(0, 3), st.lists(frames, max_size=5).map(tuple), texts, st.integers(0, 2)),
    st.builds(c.AttemptFailed, ids, st.integers(0, 3), failures, decisions, texts, numbers, texts, numbers),
    st.builds(c.TimerFired, numbers, timers),
    st.builds(c.Purge, ids, small),
    st.builds(c.EditState, texts, texts, st.lists(st.tuples(bodies, bodies)).map(tuple), st.just(()), st.booleans()),
    st.builds(c.Ingest, numbers | st.binary(min_size=15, max_size=16), numbers, message_commands),
    st.builds(
        MarkRecords,
        st.binary(min_size=15, max_size=16),
        texts,
        st.none() | st.builds(SequenceMarks, st.tuples(st.builds(Mark, numbers, small, small, small)), numbers),
        small,
    ),
    st.builds(c.OutboxShipped, numbers, numbers),
    st.builds(c.RegisterDeployment, deployments, small),
    st.builds(c.SetVersionUse, st.tuples(st.tuples(texts, st.builds(c.VersionUse, small))), small, texts),
    st.builds(c.RemoveDeployment, texts, small),
    st.builds(c.ConfigureService, texts, st.builds(c.HandlerOptions, st.none() | numbers), small),
    st.builds(c.PutNamespace, texts, st.builds(Namespace, st.builds(Quotas, small))),
    st.builds(c.CloseNamespace, texts, texts) | st.builds(c.ReopenNamespace, texts, texts),
    st.builds(c.DeleteContent, texts, texts, st.sampled_from(Content), st.tuples(ids | bodies)),
    st.builds(c.PutDocument, texts, st.none() | bodies, small),
    st.builds(c.PauseInvocation, ids, small),
    st.builds(
        c.ScheduleFired,
        ids,
        small,
        numbers,
        times,
        st.booleans(),
        numbers,
        numbers,
        numbers,
        st.none() | st.tuples(numbers, numbers),
        resolved,
        texts,
    ),
    st.builds(c.RunSchedule, ids, times, resolved, small),
    st.builds(c.PauseSchedule, ids, st.booleans(), small),
    st.builds(c.ResumeInvocation, ids, texts, small),
    st.builds(c.MoveInvocation, ids, texts, texts, small, small, small),
    st.builds(c.RestartInvocation, ids, ids, small | numbers, texts, small),
    st.builds(c.ResetInvocation, ids, small, texts | st.sampled_from(["", "1", "2", "3"]), texts, st.booleans()),
    st.builds(c.ResetCallee, ids, ids, st.none() | sinks),
    st.builds(c.SetLimitRule, texts, st.none() | st.just(LimitRule(Limit(1))), small, st.none() | small),
    st.builds(c.ChangeLimit, limit_ids, small | numbers, limits, limits),
    st.builds(c.UpdateLimitRules, limit_rules),
    st.builds(c.WithdrawAttempt, ids, small, small),
    st.builds(c.RenewGrants, ids, small, small),
    st.builds(c.SpillAttempt, ids, small, small, st.booleans()),
    st.builds(c.RecallInvocation, ids, texts, texts),
    st.builds(c.AttemptFailed, ids, small, failures, decisions, reached=st.booleans(), awaits_app=st.just(True)),
    st.builds(c.ReleasePermits, ids, numbers, st.booleans()),
    st.builds(c.ThreadEnded, ids, numbers, numbers),
    st.builds(c.SetPartitionPaused, st.booleans(), small),
    st.builds(c.PutJob, jobs, bodies, small),
    st.builds(c.AddJobItems, texts, st.lists(ids, max_size=3).map(tuple), small, st.booleans()),
    st.builds(c.AdvanceJobPart, texts, st.sampled_from(PartStage), small),
    st.builds(c.RunJobItem, texts, ids, numbers, job_actions, texts, small),
    st.builds(c.EraseKey, texts, texts, small, st.tuples(st.tuples(table_names, st.binary(max_size=30)))),
    st.builds(c.MarkErasure, small),
    st.builds(c.SetFailureRules, st.builds(FailureRules, st.builds(FailureBounds, numbers, numbers))),
    st.builds(c.DropFailures, numbers),
    st.builds(c.DeleteJob, texts, small),
    st.builds(c.RecordAudit, st.lists(audit_records, max_size=3).map(tuple), numbers, numbers, small),
)
common_targets = st.builds(c.Target, st.just("s"), st.just("h"), st.just("k"), st.sampled_from(c.HandlerType))
retentions = st.sampled_from([0, 0, 10, -5, 2**64 - 1, DEFAULT_RETENTION_MS])
invoked = st.builds(
    c.Invoke, st.sampled_from(IDS), common_targets, bodies,
    sink=st.none() | sinks, completion_retention_ms=retentions, journal_retention_ms=retentions, flow=flows,
)  # fmt: skip
effects = st.builds(
    c.Effects,
    st.sampled_from(IDS),
    st.integers(1, 2),
    st.builds(
        lambda good, bad: (*good, *bad), st.lists(good_frames, min_size=1, max_size=5), st.lists(frames, max_size=1)
    ),
)
step_suspensions = st.sampled_from(
    [b"", b"", b"\xff", pb.SuspensionMessage(waiting_completions=[1]).SerializeToString()]
)
failed = st.builds(
    c.AttemptFailed, st.sampled_from(IDS), st.integers(1, 2), failures, decisions, suspension=step_suspensions
)
put = st.builds(c.PutSchedule, st.sampled_from(IDS), specs)
schedule_fired = st.builds(
    c.ScheduleFired, st.sampled_from(IDS), st.just(1), st.just(1), times, st.booleans(), numbers, numbers, numbers
)
first_batches = st.lists(invoked | put, min_size=2, max_size=5)
batches = st.builds(
    lambda before, sent, after: [*before, *sent, *after],
    st.lists(commands, max_size=2),
    st.lists(effects, min_size=1, max_size=3),
    st.lists(failed | schedule_fired, max_size=2),
)
logs = st.lists(st.tuples(numbers, batches), min_size=1, max_size=8)


@settings(max_examples=150, suppress_health_check=[HealthCheck.too_slow])
@given(first_batches, logs)
@pytest.mark.slow
def test_any_log_applies_without_error_and_identically_on_two_replicas(
    first_batch: list[c.Command], rest: list[tuple[int, list[c.Command]]]
) -> None:
    log = [(1, first_batch), *rest]
    replicas = [MemoryStorage(), MemoryStorage()]
    machines = [StateMachine(storage, 0, 2) for storage in replicas]
    for index, (now_ms, batch) in enumerate(log, 1):
        payload = encode_batch(now_ms, batch)
        first, second = (machine.apply(index, decode_batch(payload)) for machine in machines)
        assert first == second
    assert digest(replicas[0]) == digest(replicas[1])
    for table in t.ALL_TABLES:
        decode, encode = table.decoder().decode, table.encoder().encode
        for group in replicas[0].scan_groups(table, b""):
            for _, row in replicas[0].scan(table, group):
                assert decode(encode(row)) == row, "a row survives encoding"


def test_an_id_of_another_length_is_refused() -> None:
    storage = MemoryStorage()
    invoke = c.Invoke(b"short", c.Target("s", "h", None, c.HandlerType.SERVICE), b"", execute_at_ms=9, request=1)
    assert StateMachine(storage, 0, 1).apply(1, c.Batch(1, 5, (invoke,))) == [
        Reply(1, Outcome.INVALID, "an invocation id has 24 bytes")
    ]
    assert digest(storage) == digest(MemoryStorage())
