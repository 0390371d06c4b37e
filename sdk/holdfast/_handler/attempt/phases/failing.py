"""The phase in which an error waits for the results of the steps that run beside it.

The handler is unwound, so only the next attempt can raise a cancellation. One that comes now asks the steps to stop.
"""

from __future__ import annotations

from holdfast._handler.attempt.outgoing import error_frame
from holdfast._handler.attempt.phases.winding_down import WindingDown
from holdfast_proto import protocol_pb2 as pb


class Failing(WindingDown, kw_only=True):
    failure: pb.ErrorMessage

    def note_failure(self, failure: pb.ErrorMessage) -> pb.ErrorMessage:
        """The first failure counts, unless a later one rules a retry out."""
        if failure.behavior in (pb.PAUSE, pb.FAIL):
            self.failure = failure
        return self.failure

    def end(self) -> None:
        self.attempt.end(error_frame(self.failure))
