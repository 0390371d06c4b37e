"""The state that all parts of one simulation share: time, randomness, history and checks."""

from __future__ import annotations

import random
import traceback
from pathlib import Path

from holdfast_log.runtime.virtual_time import VirtualTime
from holdfast_log.simulation.chance import seeded_rng
from holdfast_log.simulation.history import History, Milestones, Violation
from holdfast_log.simulation.ledger import Ledger
from holdfast_log.simulation.log_checks import GroupChecks
from holdfast_partition_processor.simulation.plan import Plan, Settings
from holdfast_partition_processor.simulation.service_checks import ServiceChecks
from holdfast_partition_processor.simulation.upgrade_checks import UpgradeChecks

EPOCH_MS = 1_700_000_000_000
"""The wall-clock time at which a simulation starts."""


class Environment:
    """The shared state of one simulation run.

    ``history`` logs the run's events, and ``milestones`` counts the notable situations that it has reached. The
    invariants are checked by ``groups`` for each Raft group, ``ledger`` for the public log, ``services`` for
    invocations, and ``upgrade`` for formats. ``violation`` is the first broken invariant.
    """

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.settings: Settings = plan.settings
        self.time = VirtualTime()
        self.history = History(self.time.now)
        self.milestones = Milestones(self.history.note)
        self.groups: dict[int, GroupChecks] = {}
        self.ledger = Ledger()
        self.services = ServiceChecks(plan.settings.partitions, self.milestones)
        self.upgrade = None if plan.settings.finish_after_ms is None else UpgradeChecks(plan.settings, self.milestones)
        self.violation: Violation | None = None

    def rng(self, *concern: object) -> random.Random:
        """Return a random generator seeded by the plan and ``concern``, so that one concern's draws affect no other."""
        return seeded_rng(self.plan.seed, *concern)

    def now_ms(self) -> int:
        """Return the true wall-clock time, without any node's offset."""
        return EPOCH_MS + int(self.time.now() * 1000)

    def report(self, error: BaseException) -> None:
        """Record an error that no injected fault explains. Only the first one is retained."""
        if self.violation is None:
            self.violation = error if isinstance(error, Violation) else Violation(*_describe(error))
            self.history.note(f"violation {self.violation.rule}")


def _describe(error: BaseException) -> tuple[str, str]:
    """Return a rule name that identifies the failing function, and a description with the call stack."""
    frames = traceback.extract_tb(error.__traceback__)
    place = f"{Path(frames[-1].filename).stem}.{frames[-1].name}" if frames else "nowhere"
    trail = " < ".join(f"{Path(frame.filename).stem}.{frame.name}:{frame.lineno}" for frame in reversed(frames))
    return f"{type(error).__name__} in {place}", f"{error} ({trail})"
