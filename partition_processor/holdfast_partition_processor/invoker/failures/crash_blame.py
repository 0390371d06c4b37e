"""Describes a lost attempt as a crash, from what its app has reported; see `machine.invocation.suspects`."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.invoker.attempt.attempt_failure import Failed
from holdfast_partition_processor.invoker.attempt.frame_reader import FrameReader
from holdfast_partition_processor.model.command import Crash, Involvement
from holdfast_partition_processor.model.invocation import Suspicion
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.journal.framing import HANDLER_CODE

UNREPORTED_MAX = 2
"""Most crashes in a row that a suspect is spared because they preceded its app's first report. Its input alone may
exhaust the process's memory."""


def as_crash(failed: Failed, reader: FrameReader) -> Failed:
    """Return the failure of a lost attempt with its `Crash`. The handler's policy limits it only if it is to blame."""
    suspicion, running = reader.suspicion, reader.running
    if running is None and suspicion is not None:
        return _unreported(failed, suspicion)
    alone = [each for each in (running or {}).values() if each.state == ep.Running.ALONE]
    if not alone:
        involvement = Involvement.RAN if running or suspicion is None else Involvement.WAITED
        session = reader.stream.session
        was_only_attempt = session is not None and session.streams_lost == 1 and suspicion is None
        return replace(failed, crash=Crash(involvement, was_only_attempt=was_only_attempt), limited=False)
    name = alone[0].name
    subject = "its handler" if alone[0].step == HANDLER_CODE else f"its step {name!r}"
    message = f"the app crashed or was cut off while {subject} ran: {failed.failure.message}"
    return replace(
        failed,
        failure=replace(failed.failure, message=message),
        related=(-1, name, -1),
        crash=Crash(Involvement.RAN, tuple(each.step for each in alone)),
        limited=not all(each.has_own_limits for each in alone),
    )


def _unreported(failed: Failed, suspicion: Suspicion) -> Failed:
    if suspicion.unreported < UNREPORTED_MAX and HANDLER_CODE not in suspicion.culprits:
        return replace(failed, crash=Crash(Involvement.UNREPORTED), limited=False)
    return replace(failed, crash=Crash(Involvement.UNREPORTED, (HANDLER_CODE,)))
