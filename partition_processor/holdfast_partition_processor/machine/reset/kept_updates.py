"""The updates in the journal of a run that is reset. The new run must agree with what their callers were told.

One that has succeeded is applied again if its answer is not kept. One that has failed, or that the end of the run has
failed, is not begun: its caller may have sent it again. One that still waits for a paused run goes on waiting.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from holdfast_partition_processor.machine.reset.recorded_run import Entry, RecordedRun
from holdfast_partition_processor.model.tables import Frame
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import MessageType as M
from holdfast_proto.framing import encode_frame


def frames_of(run: RecordedRun, kept: Iterable[Entry]) -> Iterator[Frame]:
    """Yield the frames of the kept entries, with each update that has ended marked by its outcome."""
    outcomes = _outcomes(run)
    for entry in kept:
        if entry not in outcomes:
            yield entry.frame
            continue
        signal = pb.Notification()
        signal.CopyFrom(entry.message)
        signal.update.has_succeeded, signal.update.has_failed = outcomes[entry], not outcomes[entry]
        yield Frame(encode_frame(M.SIGNAL, signal.SerializeToString()), entry.frame.appended_ms)


def _outcomes(run: RecordedRun) -> dict[Entry, bool]:
    """Return whether each update has succeeded, except those that still wait and those that a reset has marked."""
    outcomes: dict[Entry, bool] = {}
    unanswered: dict[bytes, Entry] = {}
    for entry in run.entries:
        message = entry.message
        if entry.code == M.SIGNAL and message.HasField("update"):
            if not (message.update.has_succeeded or message.update.has_failed or message.update.withdraws):
                unanswered[message.update.id], outcomes[entry] = entry, False
        elif entry.code == M.ANSWER_UPDATE and message.update_id in unanswered:
            outcomes[unanswered.pop(message.update_id)] = message.HasField("value")
    for update_id in run.row.updates:
        if update_id in unanswered:
            del outcomes[unanswered[update_id]]
    return outcomes
