"""Runs a transcript: it applies the script's commands, and prints the resulting actions and changed rows.

::

    # comment
    now 1000                             sets the leader's clock; `now +500` advances it
    invoke a greeter/greet "Ada"         each line is one entry of the log
    and effects a#1 output "Hi" | end    `and` adds a command to the same entry
        completed a: 'Hi'                the results are indented
        + journal a 1: ...

Invocations have names, and a callee is named after its caller: ``a.1``. ``b@1`` is in partition 1.
"""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Callable, Iterable

import msgspec

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.leader.timing.schedule_planner import SchedulePlanner
from holdfast_partition_processor.machine.reset import earlier_runs
from holdfast_partition_processor.machine.reset.restart import lost_calls
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import (
    InvocationTimed,
    LimitServed,
    LimitWaited,
    ScheduleChanged,
    StallChanged,
)
from holdfast_partition_processor.model.features.event import Audience
from holdfast_partition_processor.model.features.record_marks import Mark, MarkRecords, SequenceMarks
from holdfast_partition_processor.model.ids import (
    event_id,
    gathering_id,
    invocation_id_of,
    limit_id,
    receiver_id,
    schedule_id,
    topic_id,
)
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.flow import (
    ALL_STEPS,
    PRIORITY_DEFAULT,
    Flow,
    Limit,
    LimitRule,
    LimitRules,
    Use,
)
from holdfast_partition_processor.model.limits.gathering import GatherRule, Member, Stamp, Verdict
from holdfast_partition_processor.model.limits.hold import FIRST_TICKET, Node, NodeKind
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.model.operations.audit import AuditOutcome, AuditRecord
from holdfast_partition_processor.model.operations.failed_work import (
    DropFailures,
    FailureBounds,
    FailureRules,
    SetFailureRules,
)
from holdfast_partition_processor.model.operations.job import Job, JobState, PartStage
from holdfast_partition_processor.model.operations.namespace import Content, Namespace, Quotas
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_partition_processor.tables.memory_store import MemoryStorage
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER, HEADER_BYTES, MessageType
from holdfast_proto.names.identifiers import decode_invocation_id, encode_awakeable_id, encode_invocation_id
from tests.partition_processor.machine.frames import frame_of, options_of, target_of
from tests.partition_processor.machine.show import Formatter, Rows, read_all

INDENT = "    "


def _pairs(words: list[str]) -> list[tuple[str, str]]:
    return list(zip(words[::2], words[1::2], strict=True))


def rewrite(script: str) -> str:
    """Return the script with its results replaced by those of the current code."""
    world = World()
    lines: list[str] = []
    entry: list[str] = []
    for line in [*(line for line in script.splitlines() if not line.startswith(INDENT)), ""]:
        if entry and not line.startswith("and "):
            lines += [INDENT + text for text in world.run(entry)]
            entry = []
        lines.append(line)
        if line and not line.startswith("#"):
            entry.append(line.removeprefix("and "))
    return "\n".join(lines[:-1]) + "\n"


class World:
    def __init__(self) -> None:
        self._now_ms = 1_000
        self._index = 0
        self._ids: dict[str, bytes] = {}
        self._names: dict[bytes, str] = {}
        self._formatter = Formatter(lambda raw: self._names.get(raw, raw.hex()))
        self._place(0, 1)

    def _place(self, partition: int, partitions: int) -> None:
        self._partitions = partitions
        self._storage = MemoryStorage()
        self._storage.put(t.META, b"", t.FORMAT, c.FORMAT_VERSION)
        self._machine = StateMachine(self._storage, partition, partitions)

    def run(self, lines: list[str]) -> Iterable[str]:
        words = shlex.split(lines[0])
        if words[0] == "now":
            self._now_ms = self._now_ms + int(words[1]) if words[1].startswith("+") else int(words[1])
            return []
        if words[0] == "partition":
            self._place(int(words[1]), int(words[3]))
            return []
        commands = [command for line in lines for command in self._commands(shlex.split(line))]
        return self._apply(commands)

    def _apply(self, commands: list[c.Command]) -> Iterable[str]:
        before = read_all(self._storage)
        self._index += 1
        batch = decode_batch(encode_batch(self._now_ms, commands))
        actions = self._machine.apply(self._index, batch)
        after = read_all(self._storage)
        self._name_callees(after)
        self._name_runs(after)
        self._name_batches(after)
        self._name_records(after)
        visible = (
            action
            for action in actions
            if not isinstance(action, StallChanged | ScheduleChanged | InvocationTimed | LimitServed | LimitWaited)
        )  # These actions only feed metrics and status.
        shown = [self._formatter.action(action) for action in visible] + list(self._formatter.changes(before, after))
        return shown or ["(nothing)"]

    def _name_records(self, rows: Rows) -> None:
        """Name an unconsumed message ``a!1`` after its recipient, and the copy of a run whose key is reused ``a!0``."""
        for row in rows.values():
            if isinstance(row, Invocation) and row.id not in self._names and (row.unconsumed or row.is_key_reused):
                of = self._names[row.unconsumed.recipient if row.unconsumed else row.earlier_run_of]
                number = next(n for n in range(bool(row.unconsumed), 99) if f"{of}!{n}" not in self._ids)
                self._name(f"{of}!{number}", row.id)

    def _name_callees(self, rows: Rows) -> None:
        for (table, group, _), row in rows.items():
            if table == t.JOURNAL.name and HEADER.unpack_from(row.raw)[0] == MessageType.CALL_INVOCATION_ID_COMPLETION:
                notification = pb.Notification.FromString(row.raw[HEADER_BYTES:])
                callee = decode_invocation_id(notification.invocation_id)
                if callee not in self._names:
                    self._name(f"{self._names[t.from_sortable_id(group)]}.{notification.completion_id}", callee)

    def _name_runs(self, rows: Rows) -> None:
        """Name the runs that schedules have started, as in ``nightly.1``."""
        for (table, _, _), row in rows.items():
            if table == t.SCHEDULES.name and row.last_id and row.last_id not in self._names:
                self._name(f"{row.spec.name}.{row.started}", row.last_id)

    def _name_batches(self, rows: Rows) -> None:
        for (table, group, _), row in rows.items():
            if table == t.BATCH_ITEMS.name and group not in self._names:
                self._name(f"batch-of-{self._names[row.member.id]}", group)

    def _name(self, name: str, invocation_id: bytes) -> None:
        self._ids[name] = invocation_id
        self._names.setdefault(invocation_id, name)

    def _encoded_id(self, name: str) -> str:
        """Return the invocation id for ``a``, or the awakeable id for ``a/17``. Other names are returned as is."""
        who, _, signal = name.partition("/")
        if who not in self._ids:
            return name
        return encode_awakeable_id(self._ids[who], int(signal)) if signal else encode_invocation_id(self._ids[who])

    def _commands(self, words: list[str]) -> list[c.Command]:
        verb, *rest = words
        if verb == "fire":
            return [c.TimerFired(due, timer) for due, timer in self._due_timers()]
        return [_VERBS[verb](self, rest)]

    def _due_timers(self) -> list[tuple[int, bytes]]:
        keys = [sub for sub, _ in self._storage.scan(t.TIMERS, b"")]
        timers = [(int.from_bytes(key[:8], "big"), key[8:]) for key in keys]
        return [(due, timer) for due, timer in timers if due <= self._now_ms]

    def invoke(self, words: list[str]) -> c.Invoke:
        (name, path, body), options = options_of(words)
        target = target_of(path)
        partition = int(name.partition("@")[2] or 0)
        routed = (partition << 64) // self._partitions + 1
        fresh = routed.to_bytes(8, "big") + hashlib.sha256(name.encode()).digest()[:16]
        found = invocation_id_of(target, options.get("key"), fresh)
        self._name(name, found)
        return c.Invoke(
            found,
            target,
            pb.InputCommandMessage(value=pb.Value(content=body.encode())).SerializeToString(),
            by_id=options.get("token", "").encode(),
            sink=self._sink(options["sink"], MessageType.CALL_COMPLETION) if "sink" in options else None,
            idempotency_key=options.get("key"),
            execute_at_ms=int(options.get("at", 0)),
            completion_retention_ms=int(options.get("completion", 0)),
            journal_retention_ms=int(options.get("journal", 0)),
            request=int(options.get("request", 0)),
            flow=self._flow(options) if "limits" in options else self._gathered(target, options),
        )

    def deliver(self, words: list[str]) -> c.DeliverCall:
        """``deliver a counter/k/add 1``, or ``deliver a`` to fail the stand-in. A call with another id is ``a.run``."""
        row = self._storage.get_invocation(t.sortable_id(self._ids[words[0]]))
        if len(words) == 1:
            return c.DeliverCall(row.id, row.incarnation, failure=c.Failure(400, "x"))
        target = target_of(words[1])
        call_id = invocation_id_of(target, row.idempotency_key, row.id)
        if call_id != row.id:
            self._name(f"{words[0]}.run", call_id)
        entry = pb.InputCommandMessage(value=pb.Value(content=words[2].encode())).SerializeToString()
        return c.DeliverCall(row.id, row.incarnation, c.Invoke(call_id, target, entry, row.by, row.by_id))

    def invoke_many(self, words: list[str]) -> c.InvokeMany:
        """``invoke-many greeter/greet a Ada b Bob``"""
        singles = [self.invoke([name, words[0], body]) for name, body in _pairs(words[1:])]
        ids, inputs = b"".join(each.id for each in singles), tuple(each.input for each in singles)
        return c.InvokeMany((c.CallHead(singles[0].target),), (0,) * len(singles), ids, inputs)

    def step_many(self, words: list[str]) -> c.StepMany:
        """``step-many 1 a outcome b outcome``"""
        number, pairs = int(words[0]), _pairs(words[1:])
        run = pb.RunCommandMessage(result_completion_id=number, name="step").SerializeToString()
        ids, outcomes = b"".join(self._ids[name] for name, _ in pairs), tuple(body.encode() for _, body in pairs)
        return c.StepMany(ids, (0,) * len(pairs), "dp_1", (number,) * len(pairs), (run,) * len(pairs), outcomes)

    def end_many(self, words: list[str]) -> c.EndMany:
        """``end-many a value b value``"""
        pairs = _pairs(words)
        ids = b"".join(self._ids[name] for name, _ in pairs)
        return c.EndMany(ids, (0,) * len(pairs), "dp_1", tuple(value.encode() for _, value in pairs))

    def do_many(self, words: list[str]) -> c.DoMany:
        """``do-many`` takes the arguments of ``effects``, and builds its columnar form."""
        single = self.effects(words)
        return c.DoMany(single.id, (0,), "dp_1", (single.frames,))

    def _flow(self, options: dict[str, str]) -> Flow:
        """Build a flow from ``limits=acme/api:1,acme:2``, which gives the concurrency of each limit."""
        uses = tuple(self._use(text) for text in options["limits"].split(","))
        expires_ms = int(options.get("expires", 0))
        return Flow(uses, int(options.get("priority", PRIORITY_DEFAULT)), options.get("fair", ""), expires_ms)

    def _gathered(self, target: c.Target, options: dict[str, str]) -> Flow | None:
        """Build a flow from ``debounce=500`` or ``batch=2``, and name its gathering."""
        if "debounce" not in options and "batch" not in options:
            return None
        debounce_ms, batch = int(options.get("debounce", 0)), int(options.get("batch", 0))
        flow = Flow(gather=GatherRule(target.handler, debounce_ms, 1_000 if batch else 0, batch, 100 if batch else 0))
        self._name("(batch)" if batch else "(debounce)", gathering_id(target, flow, ""))
        return flow

    def join(self, words: list[str]) -> c.JoinGathering:
        """``join a@1 search/index debounce=500 stamp=2``: a call with its name as input joins from its partition."""
        (name, path), options = options_of(words)
        call = self.invoke([name, path, name, *words[2:]])
        assert call.flow is not None
        gathering, stamp = gathering_id(call.target, call.flow, ""), Stamp(-1, 0, int(options["stamp"]))
        self._ids[f"gathering of {name}"] = gathering
        item = call.input if "batch" in options else b""
        return c.JoinGathering(gathering, Member(call.id, 1), stamp, call.target, call.flow, item)

    def _use(self, text: str) -> Use:
        name, _, at_once = text.partition(":")
        self._name(name, limit_id(name))
        return Use(name, Limit(int(at_once)))

    def limit_rules(self, words: list[str]) -> c.UpdateLimitRules:
        """``limit-rules 5 greeter/greet:1``: in version 5 of the catalog, an operator limits this handler."""
        use = self._use(words[1])
        return c.UpdateLimitRules(LimitRules(int(words[0]), ((use.name, use.declared),), (), ((use.name, ()),)))

    def attempt(self, text: str) -> tuple[bytes, int, int]:
        """Return the invocation id, the attempt and the incarnation that ``a#1`` stands for."""
        name, attempt = text.split("#")
        row = self._storage.get(t.INVOCATIONS, b"", t.sortable_id(self._ids[name]))
        return self._ids[name], int(attempt), 0 if row is None else row.incarnation

    def take_limit(self, words: list[str]) -> c.TakeLimit:
        """``take-limit a acme:1``: invocation a, which is in the last partition, requests a permit.

        With ``weight=5 rate=10`` its step 1 does, under a limit of 10 a minute.
        """
        (who, text), options = options_of(words)
        use = self._use(text)
        self._name(who, b"\xff" * 8 + hashlib.sha256(who.encode()).digest()[:16])
        if options:
            use = Use(use.name, Limit(use.declared.at_once, int(options["rate"]), 60_000))
        if "weight" in options:
            weight = int(options["weight"])
            return c.TakeLimit(limit_id(use.name), self._ids[who], use, PRIORITY_DEFAULT, step=1, weight=weight)
        return c.TakeLimit(limit_id(use.name), self._ids[who], use, PRIORITY_DEFAULT)

    def client_event(self, words: list[str]) -> c.PublishEvent:
        """``client-event paid k 5 key=one services=greeter``: an event with an idempotency key and a limited token."""
        (name, key, value), options = options_of(words)
        topic, services = topic_id(name, key), (options["services"],) if "services" in options else None
        identity = event_id(topic, services, options.get("key", self._index.to_bytes(8)))
        audience = Audience(includes_private=False, services=services)
        return c.PublishEvent(topic, name, key, identity, value.encode(), b"", (), audience, 60_000, True, request=1)

    def remote_wait(self, words: list[str]) -> c.AwaitEvent:
        """``remote-wait a:1 paid k since=5 sent=9``: a wait from a partition with a clock of its own."""
        (sink, name, key), options = options_of(words)
        return c.AwaitEvent(
            id=topic_id(name, key),
            receiver=receiver_id(b""),
            sink=self._sink(sink, MessageType.AWAIT_EVENT_COMPLETION),
            shown=name,
            service="greeter",
            is_private=False,
            since_ms=int(options["since"]),
            since_index=0,
            after=0,
            sent_ms=int(options["sent"]),
            until_ms=0,
        )

    def remote_withdrawal(self, words: list[str]) -> c.WithdrawWait:
        sink = self._sink(words[0], MessageType.AWAIT_EVENT_COMPLETION)
        return c.WithdrawWait(topic_id(words[1], words[2]), receiver_id(b""), sink)

    def _sink(self, text: str, code: MessageType) -> c.ResponseSink:
        who, number = text.split(":")
        return c.ResponseSink(self._ids[who], int(number), code)

    def effects(self, words: list[str]) -> c.Effects:
        who, *rest = words
        name, attempt = who.split("#")
        deployment = rest.pop(0).removeprefix("dp=") if rest[0].startswith("dp=") else ""
        frames: list[list[str]] = [[]]
        for word in rest:
            if word == "|":
                frames.append([])
            else:
                frames[-1].append(word)
        stored = tuple(frame_of(frame, self._encoded_id) for frame in frames)
        return c.Effects(self._ids[name], int(attempt), stored, deployment)

    def failed(self, words: list[str]) -> c.AttemptFailed:
        (who, code, message, *then), options = options_of(words)
        name, attempt = who.split("#")
        decided: c.Retry | c.Pause | c.GiveUp = c.Pause() if then == ["pause"] else c.GiveUp()
        if "retry" in options:
            decided = c.Retry(int(options["retry"]))
        failure = c.Failure(int(code), message)
        reached = "unreached" not in options
        return c.AttemptFailed(self._ids[name], int(attempt), failure, decided, options.get("dp", ""), reached=reached)

    def timer(self, words: list[str]) -> c.TimerFired:
        due, kind, name, *extra = words
        timer = t.timer(TimerKind[kind], self._ids[name], int(extra[0]) if extra else 0)
        return c.TimerFired(int(due), timer)

    def signal(self, words: list[str]) -> c.NotifySignal:
        (name, which, value), options = options_of(words)
        notification = pb.Notification(value=pb.Value(content=value.encode()))
        if which.isdigit():
            notification.signal_id = int(which)
        else:
            notification.signal_name = which
        return c.NotifySignal(
            self._ids[name],
            notification.SerializeToString(),
            int(options.get("request", 0)),
            options.get("sent", "").encode(),
        )

    def edit(self, words: list[str]) -> c.EditState:
        (service, key, *rest), options = options_of(words)
        request = int(options.pop("request", 0))
        lists = (options.pop("list").encode(),) if "list" in options else ()
        setting = tuple((name.encode(), value.encode()) for name, value in options.items())
        clearing = tuple(name.encode() for name in rest if name != "replace")
        return c.EditState(service, key, setting, clearing, "replace" in rest, request, clear_lists=lists)

    def ingest(self, words: list[str]) -> c.Ingest:
        source, sequence, verb, *rest = words
        message = _VERBS[verb](self, rest)
        assert isinstance(message, c.Message)
        return c.Ingest(int(source), int(sequence), message)

    def response(self, words: list[str]) -> c.InvocationResponse:
        who, value = words
        sink = self._sink(who, MessageType.CALL_COMPLETION)
        body = pb.Notification(completion_id=sink.completion_id, value=pb.Value(content=value.encode()))
        return c.InvocationResponse(sink, body.SerializeToString())

    def attach(self, words: list[str]) -> c.Attach:
        (name, *rest), options = options_of(words)
        sink = self._sink(options["sink"], MessageType.ATTACH_INVOCATION_COMPLETION)
        return c.Attach(self._ids[name], sink, "wait" in rest)

    def register(self, words: list[str]) -> c.RegisterDeployment:
        (deployment, address, *names), options = options_of(words)
        services = tuple(c.Service(name, c.ServiceType.SERVICE, ()) for name in names)
        row = c.Deployment(deployment, address, self._now_ms, "sdk", 6, 6, services)
        if "return" in options:
            row = msgspec.structs.replace(row, use=c.VersionUse(newest_at_ms=int(options["return"])))
        return c.RegisterDeployment(row, int(options.get("request", 0)), "move" in options, "return" in options)

    def schedule(self, words: list[str]) -> c.PutSchedule:
        (name, path, *body), options = options_of(words)
        self._name(name, schedule_id(name))
        spec = c.ScheduleSpec(
            name,
            target_of(path),
            pb.InputCommandMessage(value=pb.Value(content="".join(body).encode())).SerializeToString(),
            every_ms=int(options["every"]),
            overlap=c.Overlap[options.get("overlap", "skip").upper()],
            missed=c.Missed[options.get("missed", "once").upper()],
        )
        service, request = options.get("service", ""), int(options.get("request", 0))
        return c.PutSchedule(schedule_id(name), spec, service, must_be_new="new" in options, request=request)

    def unschedule(self, words: list[str]) -> c.DropSchedule:
        (name,), options = options_of(words)
        return c.DropSchedule(self._ids[name], options.get("service", ""), int(options.get("request", 0)))

    def schedule_fired(self, words: list[str]) -> c.ScheduleFired:
        """Build the leader's command for a schedule's timer. ``version`` simulates a read before a later change."""
        (name,), options = options_of(words)
        row = self._storage.get(t.SCHEDULES, b"", self._ids[name])
        assert row is not None
        calendar = SchedulePlanner(self._storage, lambda: self._now_ms, lambda: Catalog.of(()))
        found = calendar.plan(int(options.get("at", row.wake_ms)), row.id)
        assert found is not None
        return msgspec.structs.replace(found, version=int(options.get("version", row.version)))

    def run_schedule(self, words: list[str]) -> c.RunSchedule:
        (name, *due), options = options_of(words)
        return c.RunSchedule(self._ids[name], tuple(map(int, due)), request=int(options.get("request", 0)))

    def restart(self, words: list[str]) -> c.RestartInvocation:
        (name, new, *_), options = options_of(words)
        new_id = self._ids[name][:8] + hashlib.sha256(new.encode()).digest()[:16]
        self._name(new, new_id)
        keep, request = int(options.get("keep", 0)), int(options.get("request", 0))
        row = self._storage.get(t.INVOCATIONS, b"", t.sortable_id(self._ids[name]))
        calls = [
            (call.result_completion_id, c.ResolvedCall(target_of(_path(call))))
            for call in ([] if row is None else lost_calls(self._storage, row, keep))
        ]
        return c.RestartInvocation(self._ids[name], new_id, keep, options.get("dp", ""), request, tuple(calls))

    def reset(self, words: list[str]) -> c.ResetInvocation:
        (name,), options = options_of(words)
        row = self._storage.get_invocation(t.sortable_id(self._ids[name]))
        assert row is not None
        self._name(f"{name}~{len(row.resets) + 1}", earlier_runs.id_of(row))
        incarnation, request = int(options.get("incarnation", row.incarnation)), int(options.get("request", 0))
        key = options.get("key", "").encode()
        return c.ResetInvocation(
            row.id, incarnation, options.get("from", ""), key=key, request=request, force="force" in options
        )

    def id_of(self, name: str) -> bytes:
        return self._ids[name]

    def identified(self, words: list[str]) -> tuple[bytes, int]:
        """Return the invocation id and the request number of an operator's command."""
        (name,), options = options_of(words)
        return self._ids[name], int(options.get("request", 0))


def _path(call: pb.CallCommandMessage) -> str:
    return "/".join(part for part in (call.service_name, call.key, call.handler_name) if part)


def _resume(world: World, words: list[str]) -> c.ResumeInvocation:
    (name,), options = options_of(words)
    return c.ResumeInvocation(world.id_of(name), options.get("dp", ""), int(options.get("request", 0)))


def _move(world: World, words: list[str]) -> c.MoveInvocation:
    (name, source, deployment), options = options_of(words)
    numbers = (int(options[each]) for each in ("incarnation", "attempt", "commands"))
    return c.MoveInvocation(world.id_of(name), deployment, source, *numbers)


def _configure(world: World, words: list[str]) -> c.ConfigureService:
    """``configure counter/add retry_max_attempts=3``; all values are numbers."""
    (name,), options = options_of(words)
    request = int(options.pop("request", 0))
    changed = {name: int(value) for name, value in options.items()}
    return c.ConfigureService(name, msgspec.structs.replace(c.HandlerOptions(), **changed), request)


def _remove(world: World, words: list[str]) -> c.RemoveDeployment:
    (name,), options = options_of(words)
    return c.RemoveDeployment(name, int(options.get("request", 0)))


def _use(world: World, words: list[str]) -> c.SetVersionUse:
    """``use dp_1 share=10 choice=rollback vacant=1000 newest=yes``"""
    (name,), options = options_of(words)
    choice = c.OperatorChoice[options.get("choice", "none").upper()]
    use = c.VersionUse(int(options.get("share", 100)), choice, int(options.get("vacant", 0)))
    return c.SetVersionUse(((name, use),), int(options.get("request", 0)), name if "newest" in options else "")


def _mark_records(world: World, words: list[str]) -> MarkRecords:
    """``mark-records producer offset...``; without offsets or ``durable``, the marks are read."""
    (producer, *offsets), options = options_of(words)
    marks = tuple(Mark(int(offset), 1, 2, 3) for offset in offsets)
    durable = int(options["durable"]) if "durable" in options else None
    added = SequenceMarks(marks, durable) if marks or durable is not None else None
    return MarkRecords(producer.encode(), "", added, int(options.get("request", 0)))


def _put_document(world: World, words: list[str]) -> c.PutDocument:
    """``put-document name content``; without content, the document is deleted."""
    (name, *content), options = options_of(words)
    return c.PutDocument(name, content[0].encode() if content else None, int(options.get("request", 0)))


def _put_namespace(world: World, words: list[str]) -> c.PutNamespace:
    """``put-namespace name 5 0`` changes the quota of running attempts to 5 from 0."""
    name, new, expected = words
    return c.PutNamespace(name, Namespace(Quotas(int(new))), Namespace(Quotas(int(expected))), 1)


def _put_job(world: World, words: list[str]) -> c.PutJob:
    """``put-job name version state a b``, where a and b are the invocations that it names."""
    name, version, state, *named = words
    job = Job(name, b"", b"", "ada", None, 0, (), int(version), JobState[state.upper()])
    return c.PutJob(job, b"".join(map(world.id_of, named)), 1)


def _run_job_item(world: World, words: list[str]) -> c.RunJobItem:
    """``run-job-item name cutoff kill a``"""
    name, cutoff, verb, *rest = words
    return c.RunJobItem(name, world.id_of(rest[0]), int(cutoff), _VERBS[verb](world, rest), request=1)


def _audit(world: World, words: list[str]) -> c.RecordAudit:
    """``audit id:time:outcome ... retention=5 max=2``"""
    given, options = options_of(words)
    records = [
        AuditRecord(name.encode().ljust(16, b"."), int(at), "ada", "n1", "Kill", "", AuditOutcome[outcome.upper()])
        for name, at, outcome in (each.split(":") for each in given)
    ]
    return c.RecordAudit(tuple(records), int(options["retention"]), int(options["max"]), 1)


_VERBS: dict[str, Callable[[World, list[str]], c.Command]] = {
    "invoke": World.invoke,
    "invoke-many": World.invoke_many,
    "step-many": World.step_many,
    "end-many": World.end_many,
    "do-many": World.do_many,
    "effects": World.effects,
    "failed": World.failed,
    "timer": World.timer,
    "signal": World.signal,
    "cancel": lambda world, words: c.Cancel(*world.identified(words)),
    "kill": lambda world, words: c.Kill(*world.identified(words)),
    "purge": lambda world, words: c.Purge(*world.identified(words)),
    "purge-journal": lambda world, words: c.Purge(*world.identified(words), journal_only=True),
    "edit": World.edit,
    "ingest": World.ingest,
    "response": World.response,
    "attach": World.attach,
    "register": World.register,
    "use": _use,
    "remove": _remove,
    "configure": _configure,
    "put-namespace": _put_namespace,
    "close-namespace": lambda _, words: c.CloseNamespace(words[0], words[1], 1),
    "delete-invocations": lambda world, words: c.DeleteContent(
        words[0], words[1], Content.INVOCATIONS, tuple(t.sortable_id(world.id_of(each)) for each in words[2:]), 1
    ),
    "reopen-namespace": lambda _, words: c.ReopenNamespace(words[0], words[1], 1),
    "put-document": _put_document,
    "pause": lambda world, words: c.PauseInvocation(*world.identified(words)),
    "resume": _resume,
    "move": _move,
    "restart": World.restart,
    "reset": World.reset,
    "reset-callee": lambda world, words: c.ResetCallee(*map(world.id_of, words)),
    "schedule": World.schedule,
    "unschedule": World.unschedule,
    "schedule-fired": World.schedule_fired,
    "run": World.run_schedule,
    "pause-schedule": lambda world, words: c.PauseSchedule(world.id_of(words[0]), True),
    "resume-schedule": lambda world, words: c.PauseSchedule(world.id_of(words[0]), False),
    "set-limit": lambda _, words: c.SetLimitRule(words[0], LimitRule(Limit(int(words[1]))), 1),
    "take-limit": World.take_limit,
    "limit-taken": lambda world, words: c.LimitTaken(world.id_of(words[0]), limit_id(words[1])),
    "leave-limit": lambda world, words: c.LeaveLimit(limit_id(words[0]), *map(world.id_of, words[1:])),
    "change-limit": lambda _, words: c.ChangeLimit(limit_id(words[0]), int(words[2]), Limit(int(words[1]))),
    "limit-rules": World.limit_rules,
    "withdraw": lambda world, words: c.WithdrawAttempt(*world.attempt(words[0])),
    "renew-grants": lambda world, words: c.RenewGrants(*world.attempt(words[0])),
    "return-grant": lambda world, words: c.ReturnGrant(limit_id(words[0]), int(words[1]), *map(world.id_of, words[2:])),
    "grant-renewed": lambda world, words: c.GrantRenewed(world.id_of(words[0]), limit_id(words[1]), int(words[2])),
    "spill": lambda world, words: c.SpillAttempt(*world.attempt(words[0])),
    "recall": lambda world, words: c.RecallInvocation(world.id_of(words[0])),
    "absent": lambda world, words: c.AttemptFailed(
        *world.attempt(words[0])[:2], c.Failure(503, "no worker"), c.Retry(9_000), reached=False, awaits_app=True
    ),
    "find-queued": lambda world, words: c.FindQueuedCall(world.attempt(words[0])[0], *world.attempt(words[0])[:2]),
    "queued-found": lambda world, words: c.QueuedCallFound(*world.attempt(words[0])[:2]),
    "hold-answered": lambda world, words: c.HoldAnswered(
        world.id_of(words[0]), limit_id(words[1]), FIRST_TICKET + int(words[2]), int(words[3])
    ),
    "release-hold": lambda world, words: c.ReleaseHold(
        limit_id(words[1]), int(words[3]), world.id_of(words[0]), FIRST_TICKET + int(words[2])
    ),
    "lend-hold": lambda world, words: c.LendHold(
        world.id_of(words[0]), world.id_of(words[1]), FIRST_TICKET + int(words[2]), words[3]
    ),
    "return-hold": lambda world, words: c.ReturnHold(
        world.id_of(words[0]), world.id_of(words[1]), FIRST_TICKET + int(words[2])
    ),
    "join": World.join,
    "leave": lambda world, words: c.LeaveGathering(
        world.id_of(f"gathering of {words[0]}"),
        Member(world.id_of(words[0]), 1),
        c.Failure(409, "cancelled") if "withdraw" in words else None,
        has_threads="threads" in words,
    ),
    "verdict": lambda world, words: c.GatheringVerdict(
        world.id_of(words[0]), int(words[1]), Verdict[words[2]], world.id_of(words[0])
    ),
    "keep-hold": lambda world, words: c.KeepHold(*map(world.id_of, words)),
    "find-deadlock": lambda world, words: c.FindDeadlock(
        world.id_of(words[0]), words[1], (Node(NodeKind.INVOCATION, world.id_of(words[0])),)
    ),
    "end-deadlock": lambda world, words: c.EndDeadlock(
        world.id_of(words[0]), words[1], 0, FIRST_TICKET + int(words[2])
    ),
    "retain-permit": lambda _, words: c.RetainPermit(limit_id(words[0])),
    "settle-limit": lambda _, words: c.SettleLimit(limit_id(words[0]), *map(int, words[1:])),
    "release-permits": lambda world, words: c.ReleasePermits(world.id_of(words[0]), ALL_STEPS),
    "thread-ended": lambda world, words: c.ThreadEnded(world.id_of(words[0]), int(words[1]), int(words[2])),
    "deliver": World.deliver,
    "refuse-call": lambda world, words: c.RefuseCall((call := world.invoke(words)).id, call, c.Failure(400, "x")),
    "client-event": World.client_event,
    "remote-wait": World.remote_wait,
    "remote-withdrawal": World.remote_withdrawal,
    "event-cancels": lambda world, words: c.CancelByEvent(world.id_of(words[0]), int(words[1]), 0, c.Failure(409, "x")),
    "put-job": _put_job,
    "add-job-items": lambda world, words: c.AddJobItems(words[0], tuple(map(world.id_of, words[1:])), 1),
    "advance-job": lambda _, words: c.AdvanceJobPart(words[0], PartStage[words[1].upper()], 1),
    "run-job-item": _run_job_item,
    "erase-key": lambda _, words: c.EraseKey(words[0], words[1], 1),
    "failure-rules": lambda _, words: SetFailureRules(FailureRules(FailureBounds(int(words[0])))),
    "mark-records": _mark_records,
    "drop-failures": lambda _, words: DropFailures(int(words[0])),
    "mark-erasure": lambda _, words: c.MarkErasure(1),
    "delete-job": lambda _, words: c.DeleteJob(words[0], 1),
    "audit": _audit,
    "pause-partition": lambda _, words: c.SetPartitionPaused(True, 1),
    "resume-partition": lambda _, words: c.SetPartitionPaused(False, 1),
    "shipped": lambda world, words: c.OutboxShipped(int(words[0]), int(words[1])),
}
