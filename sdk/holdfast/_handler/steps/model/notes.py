"""What a running step has reported about itself. Its attempt sends that to the node.

Notes are stored in the `Invocation` that created the step, so they follow a step that a later attempt adopts.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from holdfast_proto import protocol_pb2 as pb


@dataclass(slots=True)
class StepNotes:
    """The notes of one step. Only the progress is passed on to its next execution."""

    details: dict[str, pb.Attribute] = field(default_factory=dict[str, pb.Attribute])
    weight: int | None = None  # the weight that it has actually used
    progress: bytes | None = None
    increments: tuple[bytes, ...] | None = None  # progress of which only the changed end is sent
    is_cut_off: bool = False  # its request has ended without it, so its thread must stop

    @property
    def has_progress(self) -> bool:
        return self.progress is not None or self.increments is not None
