"""Typical bugs of systems like this one, each a change of a line or two.

Detecting them is the acceptance test of the simulation: a simulation that finds none of them proves nothing.
"""

from __future__ import annotations

from tests.simulation.backup_mutants import BACKUP_MUTANTS
from tests.simulation.log_mutants import LOG_MUTANTS
from tests.simulation.processor_mutants import PROCESSOR_MUTANTS
from tests.simulation.start_mutants import START_MUTANTS
from tests.simulation.upgrade_mutants import UPGRADE_MUTANTS

MUTANTS = LOG_MUTANTS + PROCESSOR_MUTANTS + BACKUP_MUTANTS + UPGRADE_MUTANTS + START_MUTANTS
