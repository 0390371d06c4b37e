"""The rows and commands of jobs. A *job* applies one operator's action, such as a kill, to many invocations.

::

    partition 0        Job        what was requested, its state, and a recent sum of the parts' counts
    every partition    JobPart    the exact counts for this partition's invocations
                       JobItem    one for each selected invocation: pending, or with the action's outcome

An item is in the partition of its invocation, so one command (`command.RunJobItem`) carries out the action and records
its outcome. The command is ignored unless the item is pending, so any leader may repeat it.
"""

from __future__ import annotations

from enum import IntEnum

import msgspec

JOB_ID_BYTES_MAX = 64
NO_CUTOFF_MS = 2**63 - 1
"""The cut-off of a job that repeats."""
FAILURES_MAX = 10
"""Failed items that a part and a job hold as examples."""


class JobState(IntEnum):
    """The numbers are stored, and are those of ``Job.State`` in admin.proto."""

    SELECTING = 1
    RUNNING = 2
    CANCELLING = 3
    COMPLETED = 4
    CANCELLED = 5
    FAILED = 6
    """The selection could not be completed, and no invocation was changed."""

    @property
    def has_ended(self) -> bool:
        return self >= JobState.COMPLETED


class PartStage(IntEnum):
    """A part only moves to later stages, which shuts out the commands of a deposed leader. The numbers are stored."""

    SELECTING = 0
    """Items may be added."""
    RUNNING = 1
    """Items may be run."""
    CLOSED = 2


class JobItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What became of one selected invocation."""

    outcome: str = ""  # The value of the action's `Outcome`; empty while the item is pending.
    detail: str = ""  # The detail of the action's `Reply`.
    new_id: bytes = b""  # The id of the new invocation, after a restart.


class JobProgress(msgspec.Struct, frozen=True, array_like=True):
    """The counts of a part's or a job's items. Those that are not done, skipped or failed are pending."""

    total: int = 0
    done: int = 0
    skipped: int = 0
    failed: int = 0
    failures: tuple[tuple[bytes, JobItem], ...] = ()  # The first failed items, with the ids of their invocations.


class JobPart(msgspec.Struct, frozen=True, array_like=True):
    stage: PartStage = PartStage.SELECTING
    progress: JobProgress = JobProgress()


class Job(msgspec.Struct, frozen=True, array_like=True):
    id: str
    request: bytes  # The CreateJobRequest of admin.proto, without its ids.
    fingerprint: bytes  # A hash of the whole request, to recognize a repetition.
    creator: str  # The name of the token.
    services: tuple[str, ...] | None  # The services to which the creator's token was limited.
    created_ms: int
    cutoffs_ms: tuple[int, ...]  # Each partition's clock at creation. Later invocations are never part of the job.
    version: int = 1  # Counts the changes; see `PutJob`.
    state: JobState = JobState.SELECTING
    progress: JobProgress = JobProgress()
    problem: str = ""  # Why the job is waiting, has failed, or has given up repeating.
    cancelled_by: str = ""
    ended_ms: int = 0
    namespace: str = ""  # The job touches nothing outside it. Its request and `services` have local names.
    deleted_namespace: str = ""  # If set, the job deletes this namespace, has no items, and belongs to the cluster.


class PutJob(msgspec.Struct, frozen=True, array_like=True, tag=70):
    """Store a job. Refused unless its version follows the stored one, or is 1 for a new job."""

    job: Job
    ids: bytes = b""  # The invocations that a new job names, 24 bytes each. They are kept while it is selecting.
    request: int = 0


class AddJobItems(msgspec.Struct, frozen=True, array_like=True, tag=71):
    """Add invocations to a job's part as pending items, except those that it has already."""

    job: str
    ids: tuple[bytes, ...]
    request: int = 0
    is_later_round: bool = False  # A job that repeats also adds to a part that is running.


class AdvanceJobPart(msgspec.Struct, frozen=True, array_like=True, tag=72):
    """Move a job's part to a stage, unless it is in a later one."""

    job: str
    stage: PartStage
    request: int = 0


class DeleteJob(msgspec.Struct, frozen=True, array_like=True, tag=74):
    """Delete some of a job's rows in this partition. The reply is IN_PROGRESS while rows remain, and then DONE."""

    job: str
    request: int = 0
