"""What all parts of one simulated world share."""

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

EPOCH_MS = 1_700_000_000_000
"""The wall clock's time when a world begins."""


class Surroundings:
    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.settings: Settings = plan.settings
        self.time = VirtualTime()
        self.history = History(self.time.now)
        self.milestones = Milestones(self.history.note)
        self.groups: dict[int, GroupChecks] = {}
        self.ledger = Ledger()
        self.services = ServiceChecks(plan.settings.partitions, self.milestones)
        self.violation: Violation | None = None

    def dice(self, *concern: object) -> random.Random:
        return seeded_rng(self.plan.seed, *concern)

    def now_ms(self) -> int:
        """The true wall clock."""
        return EPOCH_MS + int(self.time.now() * 1000)

    def report(self, error: BaseException) -> None:
        """Something went wrong that no fault explains; the first one counts."""
        if self.violation is None:
            self.violation = error if isinstance(error, Violation) else Violation(*_described(error))
            self.history.note(f"violation {self.violation.rule}")


def _described(error: BaseException) -> tuple[str, str]:
    """A rule that is the same wherever the same line of the product fails, and words."""
    frames = traceback.extract_tb(error.__traceback__)
    place = f"{Path(frames[-1].filename).stem}.{frames[-1].name}" if frames else "nowhere"
    trail = " < ".join(f"{Path(frame.filename).stem}.{frame.name}:{frame.lineno}" for frame in reversed(frames))
    return f"{type(error).__name__} in {place}", f"{error} ({trail})"
