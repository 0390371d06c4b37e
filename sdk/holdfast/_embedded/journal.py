"""Replays journals on a program that may have been edited since, with no older version to fall back on.

A recorded step may meet other arguments. Without an edit, that is most likely harmless, as with a timestamp. After an
edit, the step would return the result of other work. So each step of a script records the script's *edition*.
"""

from __future__ import annotations

from typing import Any
from zlib import crc32

from google.protobuf.message import Message

from holdfast._embedded.advice import start_over
from holdfast._embedded.notes import Notes
from holdfast._handler.attempt.invocation import outside_replay
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mismatch import Mismatch, describe, heading
from holdfast._handler.sameness.marks import has_other_arguments
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.journal.framing import MessageType
from holdfast_proto.protocol_pb2 import IssuedAt, RunCommandMessage

logger = SdkLogger()

_OTHER_ARGUMENTS = "other arguments after an edit"


class EditedSteps:
    """A script's edition, and the steps that have run with other arguments than their commands show.

    A step without a result runs with its new arguments, since they may be the fix. But its command stays as it is.
    """

    def __init__(self, edition: bytes, notes: Notes) -> None:
        self.edition_field = IssuedAt(edition=edition).SerializeToString()
        self.edition = edition
        self._notes = notes
        self._fields = notes.read_all()

    def last_run(self, name: str, recorded: bytes) -> bytes:
        """Return the encoded mark, hash of the arguments and edition with which a step has last run."""
        return self._fields.get(name) or recorded

    def note_run(self, name: str, mark: bytes, arguments: bytes) -> None:
        self._fields[name] = mark + IssuedAt(arguments=arguments).SerializeToString() + self.edition_field
        self._notes.write(name, self._fields[name])


class ScriptJournal(Journal):
    __slots__ = ("_edits", "_warned_places")

    def __init__(
        self, warned_places: set[str], edits: EditedSteps | None, invocation_id: str, frame_bytes_max: int, handler: str
    ) -> None:
        """The journals of one block share ``warned_places``. ``edits`` is None unless the block is a script."""
        super().__init__(invocation_id, frame_bytes_max, handler)
        self._warned_places = warned_places
        self._edits = edits

    def command(
        self,
        code: int,
        message: Message | bytes,
        place: bytes | None = None,
        depth: int = 1,
        mark: bytes = b"",
        draws: bytes = b"",
        value: Any = None,
    ) -> bytes | None:
        if code != MessageType.RUN:
            return super().command(code, message, place, depth + 1, mark, draws, value)
        position, edition = self.position, b"" if self._edits is None else self._edits.edition_field
        recorded = super().command(code, message, place, depth + 1, mark, draws + edition, value)
        if recorded is not None:
            self._check_arguments(position, recorded, mark, IssuedAt.FromString(draws).arguments)
        return recorded

    def _check_arguments(self, position: int, recorded: bytes, mark: bytes, arguments: bytes) -> None:
        """Raise JournalMismatch if an edit would give a step the result of other arguments. Otherwise warn of that."""
        edits, name = self._edits, f"{self.invocation_id}.{position}.{crc32(recorded)}"  # A reset changes the command.
        last_run = recorded if edits is None else edits.last_run(name, recorded)
        before = IssuedAt.FromString(last_run)
        has_other_hash = bool(before.arguments and arguments) and before.arguments != arguments
        if not (has_other_hash or has_other_arguments(last_run, mark)):
            return
        step, edition = RunCommandMessage.FromString(recorded), before.edition
        if not self.has_result(step.result_completion_id):
            if edits is not None and edition and (edition != edits.edition or last_run is not recorded):
                edits.note_run(name, mark, arguments)
        elif edits is not None and edition and edition != edits.edition:
            what = describe(MessageType.RUN, recorded)
            difference = (
                heading(self.invocation_id, position),
                f"  now:      {what}  ({caller()})",
                "  The script or its command line has changed, and this step has a result for other arguments.",
            )
            raise self._stop(Mismatch(difference, cause=_OTHER_ARGUMENTS), (position, MessageType.RUN, what))
        elif (place := caller()) not in self._warned_places:
            self._warned_places.add(place)
            logger.warning(
                "step %s of %s was recorded with other arguments than it has now, in %s. It does not run again, and "
                "returns its result for the earlier arguments. If the difference is harmless, name the step's work "
                "with ctx.step(identity=...). %s",
                step.name,
                self.invocation_id,
                place,
                start_over(self.invocation_id),
                extra=outside_replay(),
            )

    def text_of(self, mismatch: Mismatch) -> str:
        if mismatch.cause == _OTHER_ARGUMENTS:
            causes = (
                "Nothing was changed. To finish the earlier work, restore its arguments.",
                "If the difference is harmless, as for a timestamp, name the step's work: ctx.step(identity=...).",
            )
        else:
            causes = (
                "Nothing was changed. If the program was edited, restore its earlier steps or branch on ctx.patched.",
                "Otherwise look for the clock, random numbers, the order of a set, or a network call outside ctx.run.",
            )
        return mismatch.text((*causes, f"{start_over(self.invocation_id)}."))
