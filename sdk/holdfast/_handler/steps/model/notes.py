"""What a running step has reported about itself. Its attempt sends that to the node.

Notes are stored in the `Invocation` that created the step, so they follow a step that a later attempt adopts.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from holdfast._handler.steps.model.watched import AgentData
from holdfast_proto import protocol_pb2 as pb

HANDOVER_POLL_SECONDS = 0.05


class Handover(Enum):
    """How far a step is on its way out of a stopping process; see `handover`."""

    WORKING = auto()
    WAITING = auto()
    """It stands at a record of its progress, until the steps beside it have reached theirs."""
    ENDED = auto()
    """That record has raised `Interrupted`, so the step's outcome does not count. This state is final."""


@dataclass(slots=True)
class StepNotes:
    """The notes of one step. Only the progress is passed on to its next execution."""

    details: dict[str, pb.Attribute] = field(default_factory=dict[str, pb.Attribute])
    weight: int | None = None  # the weight that it has actually used
    progress: bytes | None = None
    increments: tuple[bytes, ...] | None = None  # progress of which only the changed end is sent
    agent_data: AgentData | None = None
    unwatched_data: str = ""  # the name that it has given to `adapters.retry_by_replay`
    is_cut_off: bool = False  # its request has ended without it, so its thread must stop
    resumes: bool = False  # it has asked for `last_progress`
    handover: Handover = Handover.WORKING
    waited_seconds: float = 0.0  # in `Handover.WAITING`, in all
    ignores_storing: bool = False  # in a stopping process, it has not awaited its last record

    @property
    def has_progress(self) -> bool:
        return self.progress is not None or self.increments is not None
