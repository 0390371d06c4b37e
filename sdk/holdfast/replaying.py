"""Replays a handler against the journal of a real invocation: offline, and without side effects.

``holdfast invocations replay ID app.py`` fetches a journal and replays it. Steps are not run and other handlers are not
called: their results are in the journal. At its end the replay stops, and reports what the handler would do next.

`check_journals` does the same in a test, for the files of ``holdfast invocations export``.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from holdfast._handler.attempt.environment import AttemptEnvironment
from holdfast._handler.attempt.newer_fields import ANY_RENAMED_FIELD
from holdfast._handler.capacity.threads import WorkerThreads
from holdfast._handler.replay.replay import End as End
from holdfast._handler.replay.replay import Line as Line
from holdfast._handler.replay.replay import Replay, TracedJournal
from holdfast._handler.steps.process.executor import StepExecutor
from holdfast._registration import ServiceBase
from holdfast.codec import MARK, Codec, CodecFailed
from holdfast.discovery import check_services, handlers_of
from holdfast.handler import HandlerDefinition, HandlerType
from holdfast.interceptor import Interceptor
from holdfast_proto import admin_pb2, protocol_pb2
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.features.workflow_messages import UPDATE_SIGNAL
from holdfast_proto.journal.framing import (
    PROTOCOL_VERSION,
    MessageType,
    completion_of,
)
from holdfast_proto.names.identifiers import JOURNAL_SUFFIX, decode_invocation_id
from holdfast_proto.system.wall_clock import wall_clock_ms

_NO_CODEC = (
    "its journal was encoded by a codec, but the replay has none. Replay the program that passes the codec to serve(); "
    "FILE:ATTRIBUTE names services only"
)

Wrap = Callable[[Callable[..., Any]], Callable[..., Any]]


_READ = completion_of(MessageType.GET_LAZY_STATE)


class NotReplayable(Exception):
    """The recording does not match the services, or is incomplete."""


class HandlerGone(NotReplayable):
    """The service exists, but this handler does not: its invocations could not continue."""


@dataclass
class Replayed:
    """The outcome of a replay. ``end`` is "ended" or "waits" if the handler behaved as recorded, "goes on" if it
    continues past the end of the journal, "differs" if it diverged, and "failed" if it raised an error that would be
    retried.
    """

    target: str
    id: str
    end: End
    message: str
    lines: list[Line] = field(default_factory=list[Line])
    cause: str = ""
    """If it differs or has failed: a short text that is equal for the invocations that the same change breaks."""

    @property
    def as_recorded(self) -> bool:
        return self.end in ("ended", "waits", "goes on")


def replay(
    services: Iterable[ServiceBase],
    recording: admin_pb2.InvocationDetail,
    *,
    codec: Codec | None = None,
    interceptors: Iterable[Interceptor] = (),
    wrap: Wrap | None = None,
) -> Replayed:
    """Replay a recorded invocation on ``services``. Raises NotReplayable.

    It must not be called from a running event loop. ``codec`` and ``interceptors`` are as for `serve`. ``wrap`` may
    wrap the handler's function, for example in a debugger.
    """
    definition = _handler_of(services, interceptors, recording.invocation)
    if definition.type is HandlerType.UPDATE:
        call = recording.invocation
        end: End = "ended" if call.status == admin_pb2.COMPLETED else "waits"
        message = "it is an update, which runs in the journal of its workflow's run: replay that"
        return Replayed(f"{call.service}/{call.key}/{call.handler}", call.id, end, message)
    if wrap is not None:
        definition = copy.copy(definition)
        definition.function = wrap(definition.function)
    return asyncio.run(_replay(definition, recording, codec))


def check_journals(
    services: Iterable[ServiceBase],
    path: str | os.PathLike[str],
    *,
    codec: Codec | None = None,
    interceptors: Iterable[Interceptor] = (),
) -> list[Replayed]:
    """Replay the exported journal at ``path``, or all those in that directory, and return the outcomes.

    Call it in a plain ``def`` test. Raises AssertionError if the code does not fit a journal, and NotReplayable if
    there is none, or one is damaged or belongs to none of ``services``.

    Like ``holdfast invocations check``, it reports a changed idempotency key that a saga's step shares with its undo.
    The check recognizes a key that is made from ``ctx.id``, ``ctx.key``, or a UUID from ``ctx.uuid()`` or the input.
    That value may be part of a short string, if no letter or digit touches it: ``f"pay-{ctx.key}"`` is checked, but
    ``f"pay{ctx.key}"`` is not. The check skips steps that have an ``identity``, and steps that an earlier SDK has
    recorded.
    """
    place, services, interceptors = Path(path), list(services), list(interceptors)
    files = [place] if place.is_file() else sorted(place.rglob(f"*{JOURNAL_SUFFIX}"))
    if not files:
        raise NotReplayable(f"there is no journal in {place}; `holdfast invocations export` saves some")
    outcomes = [replay(services, _read_journal(each), codec=codec, interceptors=interceptors) for each in files]
    if broken := [f"{each.target} ({each.id}): {each.message}" for each in outcomes if not each.as_recorded]:
        raise AssertionError("\n\n".join([f"{len(broken):,} of {len(files):,} journals don't fit this code", *broken]))
    return outcomes


def _read_journal(file: Path) -> admin_pb2.InvocationDetail:
    try:
        recording = admin_pb2.InvocationDetail.FromString(file.read_bytes())
    except DecodeError:
        recording = admin_pb2.InvocationDetail()
    if not recording.journal or len(recording.journal) < recording.invocation.journal_size:
        raise NotReplayable(f"{file} is not a whole journal, as `holdfast invocations export` writes it")
    return recording


def _handler_of(
    services: Iterable[ServiceBase], interceptors: Iterable[Interceptor], invocation: admin_pb2.Invocation
) -> HandlerDefinition:
    handlers = handlers_of(check_services(services), interceptors)
    found = handlers.get((invocation.service, invocation.handler))
    if found is None:
        served = ", ".join(f"{service}/{handler}" for service, handler in handlers)
        problem = HandlerGone if any(service == invocation.service for service, _ in handlers) else NotReplayable
        raise problem(
            f"{invocation.id} ran {invocation.service}/{invocation.handler}, and the app serves only {served}"
        )
    return found


async def _replay(
    definition: HandlerDefinition, recording: admin_pb2.InvocationDetail, codec: Codec | None
) -> Replayed:
    loop, invocation = asyncio.get_running_loop(), recording.invocation
    threads = WorkerThreads(loop, "holdfast-handler", 1)
    opening = ep.Open(
        service=invocation.service,
        handler=invocation.handler,
        key=invocation.key,
        protocol_version=PROTOCOL_VERSION,
        attempt=invocation.attempt,
        invocation_id=invocation.id,
        node_time_ms=wall_clock_ms(),
        awakeables=invocation.awakeables,
        name_seed=invocation.name_seed,
        lost_fields=[ANY_RENAMED_FIELD],
        resets=[each.point for each in invocation.resets if each.HasField("point")],
    )
    run = Replay(definition, opening, AttemptEnvironment(loop, StepExecutor(loop, threads), threads, codec=codec))
    logger = logging.getLogger("holdfast")
    disabled, logger.disabled = logger.disabled, True  # Its messages about attempts and nodes would mislead.
    try:
        loop.call_soon(_feed, run, recording, codec)
        end, message = await run.outcome
        cause = run.cause() if end in ("differs", "failed") and run.error is not None else ""
    finally:
        run.close()
        logger.disabled = disabled
        threads.close()
    if end == "waits" and (names := _abandoned_signals(recording, run.journal)):
        end, message = "differs", f'the invocation waits for signal "{min(names)}", but with this code {message}'
        cause = "the code does not wait for a signal"
    key = f"/{invocation.key}" if invocation.key else ""
    target = f"{invocation.service}{key}/{invocation.handler}"
    return Replayed(target, invocation.id, end, message, run.journal.lines, cause)


def _abandoned_signals(recording: admin_pb2.InvocationDetail, journal: TracedJournal) -> set[str]:
    """Return the signals that the invocation waits for and the replayed code does not, which no command records.

    Unless the invocation is suspended, its journal may be ahead of the wait that the node has reported. The code then
    only needs to have asked for the signal at some point.
    """
    invocation = recording.invocation
    is_at_rest = invocation.status == admin_pb2.SUSPENDED and len(recording.journal) == invocation.journal_size
    awaited = {each.signal for each in recording.awaiting if each.signal not in ("", UPDATE_SIGNAL)}
    return awaited - journal.signal_names(pending_only=is_at_rest)


def _feed(run: Replay, recording: admin_pb2.InvocationDetail, codec: Codec | None) -> None:
    """Pass the recording to the replay's attempt, and start it."""
    invocation, entries, attempt = recording.invocation, recording.journal, run.attempt
    try:
        raw_id = decode_invocation_id(invocation.id)
        start = protocol_pb2.StartMessage(
            id=raw_id,
            debug_id=invocation.id,
            known_entries=len(entries),
            partial_state=True,  # The journal contains every value that was read.
            key=invocation.key,
            random_seed=invocation.random_seed or random_seed(raw_id),
        )
        if codec is None and any(MARK in entry.raw for entry in entries):
            raise CodecFailed(_NO_CODEC)
        attempt.receive(MessageType.START, start.SerializeToString())
        if dropped := next(filter(_value_was_dropped, entries), None):
            what = f"entry {dropped.index} read a large state value, which is not retained after completion"
            run.finish("failed", f"{what}: replay an invocation that is still running")
            return
        if incomplete := next(filter(_lacks_list_items, entries), None):
            what = f"entry {incomplete.index} refers to items of a list that the recording does not have"
            run.finish("failed", f"{what}: once removed, they are kept only until the invocation completes")
            return
        for entry in entries:
            if entry.list_items:
                items = ep.ListItems(completion_id=entry.completion_id, values=entry.list_items)
                attempt.receive(MessageType.LIST_ITEMS, items.SerializeToString())
            attempt.receive(entry.type, entry.raw)
        run.run()
    except CodecFailed as error:
        run.finish("failed", str(error))
    except Exception as error:  # noqa: BLE001 - it is re-raised by `_replay`
        run.outcome.set_exception(error)


def _value_was_dropped(entry: admin_pb2.JournalEntry) -> bool:
    if entry.type == MessageType.GET_EAGER_STATE:
        return protocol_pb2.GetEagerStateCommandMessage.FromString(entry.raw).dropped_bytes > 0
    return entry.type == _READ and protocol_pb2.Notification.FromString(entry.raw).dropped_bytes > 0


def _lacks_list_items(entry: admin_pb2.JournalEntry) -> bool:
    if entry.type != MessageType.READ_LIST_COMPLETION:
        return False
    found = protocol_pb2.Notification.FromString(entry.raw).list_range
    return len(entry.list_items) != found.end - found.first


def random_seed(raw_id: bytes) -> int:
    """Return the seed that nodes derive from an invocation id: the XOR of its three 64-bit words."""
    words = [int.from_bytes(raw_id[at : at + 8], "big") for at in (0, 8, 16)]
    return words[0] ^ words[1] ^ words[2]
