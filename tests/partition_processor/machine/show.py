"""Formats actions and changed rows as the lines of a transcript."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any

import msgspec

from holdfast_partition_processor.machine.events import topics
from holdfast_partition_processor.model import action as a
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import (
    AwaitEvent,
    Failure,
    InvocationResponse,
    JoinGathering,
    ResponseSink,
    Target,
)
from holdfast_partition_processor.model.features.schedule import Schedule
from holdfast_partition_processor.model.invocation import Extras, Invocation, LastFailure, Waiting
from holdfast_partition_processor.model.tables import Storage
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import HEADER_BYTES, decode_frames, encode_frame
from holdfast_proto.names.identifiers import decode_invocation_id
from tests.partition_processor.machine.frames import show_frame

Name = Callable[[bytes], str]
"""Maps an invocation id to its name in the script."""

Rows = dict[tuple[str, bytes, bytes], Any]
_HIDDEN_FIELDS = {
    "id",
    "target",
    "created_ms",
    "modified_ms",
    "by",
    "caller",
    "incarnation",
    "origin",
    "extras",
    "input_digest",
    "last_progress_ms",
    "execute_at_ms",
    "status_ms",
    "journal_bytes",
    "events",
    "completed_max",
    "call_seed",
    "calls",
}
"""The fields of an invocation that are not shown, because they follow directly from the script."""


def read_all(storage: Storage) -> Rows:
    return {
        (table.name, group, sub): row
        for table in t.ALL_TABLES
        for group in storage.scan_groups(table, b"")
        for sub, row in storage.scan(table, group)
    }


class Formatter:
    def __init__(self, name: Name) -> None:
        self._name = name

    def changes(self, before: Rows, after: Rows) -> Iterable[str]:
        order = [table.name for table in t.ALL_TABLES]
        touched = [key for key in before.keys() | after.keys() if before.get(key) != after.get(key)]
        for key in sorted(touched, key=lambda key: (order.index(key[0]), key[1:])):
            where = f"{key[0]} {self._key(*key)}".rstrip()
            if key not in after:
                yield f"- {where}"
            elif key[0] == t.RUN_COUNTS.name:
                yield f"{'~' if key in before else '+'} {where}: {after[key][-1]}"  # The count of the newest entry.
            elif key not in before:
                yield f"+ {where}: {self._row(after[key])}".removesuffix(": ")
            else:
                yield f"~ {where}: {self._row(after[key], before[key])}"

    def action(self, action: a.Action) -> str:
        match action:
            case a.StartAttempt(invocation=row, journal=journal):
                at_hand = ", journal at hand" if journal is not None else ""
                pinned = f" at {row.deployment}" if row.deployment else ""
                return f"start {self._name(row.id)}#{row.attempt}{pinned}, {row.journal_length} entries{at_hand}"
            case a.CodeAwaited():
                return "look for the code of a stand-in"
            case a.InboxInterrupted():
                return "interrupt the inbox"
            case a.AbortAttempt(id=who):
                return f"abort {self._name(who)}"
            case a.SuspendAttempt(id=who, attempt=attempt, wanted=wanted):
                return f"{'suspend' if wanted else 'do not suspend'} {self._name(who)}#{attempt}"
            case a.ForwardNotifications(id=who, attempt=attempt, frames=frames, first_index=first):
                shown = [frames[s - HEADER_BYTES : e] for _, _, s, e in decode_frames(frames)]
                texts = "; ".join(self._text(show_frame(raw)) for raw in shown)
                return f"forward {self._name(who)}#{attempt} from {first}: {texts}"
            case a.CallSpilled(queue=queue):
                return f"a stored queue of {queue.service}/{queue.handler} has grown"
            case a.StepAdmitted(id=who, attempt=attempt, step=step):
                return f"step {step} of {self._name(who)}#{attempt} has a permit"
            case a.StepStartDecided(id=who, attempt=attempt, step=step, is_refused=is_refused):
                return f"step {step} of {self._name(who)}#{attempt} {'must not' if is_refused else 'may'} start"
            case a.EffectsStored(id=who, attempt=attempt, size=size):
                return f"stored {self._name(who)}#{attempt}: {size} bytes"
            case a.InvocationCompleted(id=who, value=value, failure=failure):
                return f"completed {self._name(who)}: {self._value(value if failure is None else failure)}"
            case a.Reply(request=request, outcome=outcome, detail=detail):
                return f"reply {request}: {outcome.value}{f' ({detail})' if detail else ''}"
            case a.SetTimer(due_ms=due, timer=timer):
                return f"timer {self._timer(timer)} at {due}"
            case a.Ship(target=target, sequence=sequence, message=message):
                return f"ship {sequence} to partition {target}: {self._value(message)}"
            case a.RenewalDecided(id=who, attempt=attempt, refused_by=refused_by):
                return f"{'withdraw' if refused_by else 'send'} {self._name(who)}#{attempt}"
            case a.YieldPermits(id=who, attempt=attempt):
                return f"ask {self._name(who)}#{attempt} to yield its permits"
            case a.DetachedStepsKilled(invocation=row):
                return f"stop the detached steps of {self._name(row.id)}"
            case a.PermitsRetained(id=who):
                return f"watch the threads of {self._name(who)}"
            case a.ThreadLeft(id=who, thread=thread):
                return f"watch the thread of step {thread.step} of {self._name(who)}, ticket {thread.ticket}"
            case a.PauseChanged(paused=paused):
                return "pause the partition" if paused else "resume the partition"
            case a.DeploymentsChanged():
                return "deployments changed"

    def _timer(self, timer: bytes) -> str:
        kind, who, extra = t.parts_of_timer(timer)
        if kind in topics.TIMERS:
            return f"{kind.name} {who[-2:].hex()}{f' {extra}' if extra else ''}"
        return f"{kind.name} {self._name(who)}{f' {extra}' if extra else ''}"

    def _key(self, table: str, group: bytes, sub: bytes) -> str:
        if table in (t.MISSING_CALLS.name, t.QUEUED_MESSAGES.name):
            return self._name(t.from_sortable_id(sub[-24:]))
        match table:
            case "output":
                return self._name(t.from_sortable_id(group))
            case "invocations":
                return self._name(t.from_sortable_id(sub))
            case "attributes":
                return f"{_object(group).replace('/', '=')} of {self._name(t.from_sortable_id(sub))}"
            case "step_records" | "journal" | "events" | "logs" | "kept_state":
                return f"{self._name(t.from_sortable_id(group))} {int.from_bytes(sub, 'big')}"
            case "completed_commands":
                which = int.from_bytes(sub, "big") if len(sub) == 4 else self._other_key(sub)
                return f"{self._name(t.from_sortable_id(group))} {which}"
            case "limit_holders":
                return f"index {int.from_bytes(sub, 'big')}"
            case "left_holds":
                return self._name(group)
            case "kept_failures":
                return self._name(t.from_sortable_id(sub[8:]))
            case "run_counts":
                return sub.hex()
            case "left_threads":
                return f"{self._name(group)} {int.from_bytes(sub, 'big')}"
            case "left_members":
                return f"{self._name(group)} {sub.decode()}"
            case "running" | "thread_waits":
                return self._name(sub)
            case "locks":
                return _object(sub)
            case "inbox":
                return f"{_object(group)} {int.from_bytes(sub, 'big')}"
            case "list_items":
                return f"{group[:2].hex()} {int.from_bytes(group[16:] + sub, 'big')}"
            case "list_readers":
                return f"{group[:2].hex()} {int.from_bytes(sub[:8], 'big')} {self._name(sub[8:])}"
            case "state" | "promises" | "lists":
                return f"{_object(group)} {sub.decode()}"
            case "timers":
                return f"{self._timer(sub[8:])} at {int.from_bytes(sub[:8], 'big')}"
            case "outbox":
                return f"{int.from_bytes(group, 'big')} {int.from_bytes(sub, 'big')}"
            case "gatherings":
                return self._name(sub)
            case "batch_items":
                return f"{self._name(group)} {int.from_bytes(sub, 'big') if len(sub) == 4 else self._name(sub[:24])}"
            case "schedules":
                return self._name(sub)
            case "retained_permits":
                return f"{self._name(sub[:24])} {int.from_bytes(sub[24:], 'big')}"
            case "limits" | "step_declarations":
                return self._name(sub)
            case "limit_queue":
                return (
                    f"{self._name(group)} {sub[0]}.{int.from_bytes(sub[1:9], 'big')}.{int.from_bytes(sub[9:], 'big')}"
                )
            case "limit_places" if len(sub) == 33:
                return (
                    f"{self._name(group)} by age: {int.from_bytes(sub[17:25], 'big')}.{int.from_bytes(sub[25:], 'big')}"
                )
            case "limit_places":
                return f"{self._name(group)} {self._name(sub)}"
            case "queues":
                return sub[:2].hex()
            case "queue_keys" | "queue_turns":
                return f"{group[:2].hex()} {sub[-2:].hex()}"
            case "queued_calls":
                return f"{group[:2].hex()} {self._name(t.from_sortable_id(sub[16:]))}"
            case "limit_turns":
                return f"{self._name(group)} {sub[0]}.{sub[1:3].hex()}"
            case "job_items":
                return f"{group.decode()} {self._name(t.from_sortable_id(sub))}"
            case "audit":
                return str(int.from_bytes(sub, "big"))
            case "audit_index":
                id = sub.decode() if sub.endswith(b"...") else sub[:4].hex()
                return f"{group.decode()} {int.from_bytes(sub, 'big') if len(sub) == 8 else id}"
            case "event_topics" | "event_cursors" | "event_publications":
                return sub[-2:].hex()
            case "events_kept":
                return f"{group[-2:].hex()} {int.from_bytes(sub[:6], 'big')}.{int.from_bytes(sub[6:], 'big')}"
            case "event_repeats":
                return f"{group[-2:].hex()} {int.from_bytes(sub[:8], 'big')}"
            case "event_waits":
                return f"{group[14:16].hex()} {sub[6:8].hex()} {int.from_bytes(sub[8:], 'big')}"
            case "dedup":
                return str(int.from_bytes(sub, "big"))
            case _:
                return sub.decode()

    def _other_key(self, sub: bytes) -> str:
        if sub.startswith(b"key "):
            return f"{sub[:-24].decode()}of {self._name(sub[-24:])}"
        return _signal(sub)

    def _row(self, row: Any, before: Any = None) -> str:
        if isinstance(row, Invocation):
            shown = [
                f"{field}={self._value(getattr(row, field))}"
                for field in (*row.__struct_fields__, *Extras.__struct_fields__)
                if field not in _HIDDEN_FIELDS
                and (getattr(row, field) if before is None else _differ(row, before, field))
            ]
            path = f"{self._value(row.target)} " if before is None else ""
            return path + " ".join(shown)
        if isinstance(row, Schedule) and before is not None:
            return " ".join(
                f"{field}={self._value(getattr(row, field))}"
                for field in row.__struct_fields__
                if getattr(row, field) != getattr(before, field)
            )
        return self._value(row)

    def _value(self, value: Any) -> str:
        match value:
            case None:
                return "void"
            case JoinGathering(id=gathering, member=member):
                return f"{self._name(member.id)} joins {self._name(gathering)}"
            case t.Frame(raw=raw):
                return self._text(show_frame(raw))
            case t.LoggedLines(lines=lines, attempt=attempt):
                texts = [each.text for each in ep.LogLines.FromString(lines).lines]
                return f"#{attempt} {', '.join(text if len(text) < 40 else f'({len(text)})' for text in texts)}"
            case Target(service=service, handler=handler, key=key):
                return f"{service}/{handler}" if key is None else f"{service}/{key}/{handler}"
            case Failure(code=code, message=message):
                return f"failure {code} {message!r}"
            case LastFailure(failure=failure, at_ms=at):
                return f"({self._value(failure)} at {at})"
            case ResponseSink(caller=caller, completion_id=number):
                return f"{self._name(caller)}:{number}"
            case Waiting(completions=completions, signals=signals, named_signals=named):
                words = [str(n) for n in completions] + [f"s{n}" for n in signals] + [f"n{n}" for n in named]
                return f"({' '.join(words)})"
            case InvocationResponse(sink=sink, notification=body):
                return (
                    f"response to {self._value(sink)}: {self._text(show_frame(encode_frame(sink.notification, body)))}"
                )
            case AwaitEvent(sink=sink, since_ms=since, until_ms=until):
                return f"{value.shown} for {self._value(sink)} since {since}" + (f" until {until}" if until else "")
            case msgspec.Struct():
                fields = zip(value.__struct_fields__, _defaults(type(value)), strict=True)
                shown = [(name, getattr(value, name)) for name, default in fields if getattr(value, name) != default]
                return f"{type(value).__name__}({', '.join(f'{name}={self._field(name, v)}' for name, v in shown)})"
            case Enum():
                return value.name
            case tuple():
                return f"[{', '.join(self._value(item) for item in value)}]"
            case bytes() if len(value) == 24:
                return self._name(value)
            case bytes():
                return _text_of(value)
            case _:
                return str(value)

    def _field(self, name: str, value: Any) -> str:
        if name == "input":
            return self._text(show_frame(encode_frame(0x0400, value)))
        if name == "notification" and isinstance(value, bytes):
            return "{" + str(pb.Notification.FromString(value)).replace("\n", " ").strip() + "}"
        return self._value(value)

    def _text(self, text: str) -> str:
        return re.sub(r"inv_1\w{33}", lambda found: self._name(decode_invocation_id(found.group())), text)


def _defaults(struct: type[msgspec.Struct]) -> tuple[Any, ...]:
    defaults = struct.__struct_defaults__
    return (msgspec.NODEFAULT,) * (len(struct.__struct_fields__) - len(defaults)) + defaults


def _differ(row: Invocation, before: Invocation, field: str) -> bool:
    return bool(getattr(row, field) != getattr(before, field))


def _object(group: bytes) -> str:
    size = int.from_bytes(group[:4], "big")
    return f"{group[4 : 4 + size].decode()}/{group[4 + size :].decode()}"


def _signal(sub: bytes) -> str:
    if sub.startswith(b"later "):
        return "later " + _signal(sub.removeprefix(b"later "))
    return sub.decode() if sub.startswith((b"named ", b"sent ")) else f"s{int.from_bytes(sub[1:], 'big')}"


def _text_of(value: bytes) -> str:
    return repr(value.decode(errors="backslashreplace"))
