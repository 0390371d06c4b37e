"""The phases of an attempt, and what each does with an event.

=========  ===============================================  ================================  ========================
phase      meaning                                          ends with                         next
=========  ===============================================  ================================  ========================
`Loading`  The known entries arrive.                        the last of them                  `Ready`
`Ready`    It waits for a slot, a turn or its predecessor.  the handler's start               `Running`
`Running`  The handler runs, or waits.                      an output, error or suspension    `ENDED`
                                                            a failure while steps run         `Ending`
                                                            an error while steps run          `Failing`
`Ending`   The output waits for the steps to stop.          their end                         `ENDED`
`Failing`  The error waits for the steps' results.          the record of those               `ENDED`
`Broken`   The codec has failed on a frame, in any phase.   the event loop's next iteration   `ENDED`
=========  ===============================================  ================================  ========================

A reset by the node, or an invalid frame, leads from any phase to `ENDED`. The first five phases are in `phases`.
"""

from __future__ import annotations

import msgspec

from holdfast._handler.attempt.core import Core
from holdfast._handler.runners.async_runner import AsyncRunner
from holdfast.context import Context
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import SIGNAL_CANCEL, MessageType


class Phase(msgspec.Struct, eq=False):
    """Has no handler, and ignores every event. Each phase overrides what applies to it."""

    @property
    def core(self) -> Core | None:
        """The parts of the handler, from its start until it is unwound."""
        return None

    @property
    def context(self) -> Context | None:
        return None

    @property
    def async_runner(self) -> AsyncRunner | None:
        """The runner of an ``async def`` handler that may go on."""
        return None

    @property
    def is_new(self) -> bool:
        """Whether the handler has yet to start."""
        return False

    @property
    def is_blocked(self) -> bool:
        """Whether the handler is not at work. The cleanup of its last steps counts as its own work."""
        return True

    @property
    def awaits_thread(self) -> bool:
        return False

    @property
    def has_input(self) -> bool:
        """Whether `prepare` would resume the handler or start a step."""
        return False

    def receive(self, code: int, body: bytes) -> bool:
        """Process a frame from the node, and return whether it is a reason to advance."""
        return True

    def prepare(self) -> bool:
        """Do the work that is due, and return whether the `async_runner` is to run next."""
        return False

    def on_blocked(self) -> None:
        """Send the handler's commands, once it has consumed all notifications or has ended."""

    def release_retry(self, step: int) -> None:
        """Start a step's retry that is due."""

    def offer(self, proposal: bytes) -> bytes | None:
        """Return the frame that offers a task's output together with its step's result; see `offers`."""
        return None

    def end_if_idle(self) -> None:
        """End an attempt that is failing, was asked to suspend or needs a replay, unless work is in progress."""

    def note_failure(self, failure: pb.ErrorMessage) -> pb.ErrorMessage:
        """Return the failure that the attempt is to report, now that this one has occurred."""
        return failure

    def await_steps(self, failure: pb.ErrorMessage) -> None:
        """Unwind the handler, and keep the failure until the running steps have their results."""

    def release_output(self) -> bool:
        """Send an output that waits for steps, whether or not they have ended. Return whether there was one."""
        return False

    def close(self) -> None:
        """Stop waiting, because the attempt has ended."""


ENDED = Phase()


class Broken(Phase):
    """The handler and the steps are as the ``interrupted`` phase has left them, but nothing advances them."""

    interrupted: Phase

    @property
    def core(self) -> Core | None:
        return self.interrupted.core

    @property
    def context(self) -> Context | None:
        return self.interrupted.context

    @property
    def is_blocked(self) -> bool:
        return self.interrupted.is_blocked

    def release_output(self) -> bool:
        return self.interrupted.release_output()

    def close(self) -> None:
        self.interrupted.close()


def is_cancellation(code: int, body: bytes) -> bool:
    return code == MessageType.SIGNAL and pb.Notification.FromString(body).signal_id == SIGNAL_CANCEL
