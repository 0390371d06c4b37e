"""Replays journals on a script that may have been edited since, with no older version to fall back on."""

from __future__ import annotations

from holdfast._embedded.advice import start_over
from holdfast._handler.attempt.invocation import outside_replay
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.mismatch import Mismatch
from holdfast._handler.sameness.marks import has_other_arguments
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.protocol_pb2 import RunCommandMessage

logger = SdkLogger()


class ScriptJournal(Journal):
    __slots__ = ("_warned_places",)

    def __init__(self, warned_places: set[str], invocation_id: str, frame_bytes_max: int, handler: str) -> None:
        """The journals of one block share ``warned_places``."""
        super().__init__(invocation_id, frame_bytes_max, handler)
        self._warned_places = warned_places

    def _check_mark(self, position: int, recorded: bytes | None, body: bytes, mark: bytes) -> None:
        """Also warn if a step gets the result of other arguments. They may differ without harm, as a timestamp does."""
        super()._check_mark(position, recorded, body, mark)
        if recorded is None or not has_other_arguments(recorded, mark):
            return
        step = RunCommandMessage.FromString(recorded)
        if self.has_result(step.result_completion_id) and (place := caller()) not in self._warned_places:
            self._warned_places.add(place)
            logger.warning(
                "step %s of %s was recorded with other arguments than it has now, in %s. It does not run again, and "
                "returns its result for the earlier arguments. If the program was edited, call the handler with a new "
                "key to compute everything anew. If the difference is harmless, name the step's work with "
                "ctx.step(identity=...)",
                step.name,
                self.invocation_id,
                place,
                extra=outside_replay(),
            )

    def text_of(self, mismatch: Mismatch) -> str:
        advice = (
            "Nothing was changed. If the program was edited, restore its earlier steps or branch on ctx.patched.",
            "Otherwise look for the clock, random numbers, the order of a set, or a network call outside of ctx.run.",
            f"{start_over(self.invocation_id)}.",
        )
        return mismatch.text(advice)
