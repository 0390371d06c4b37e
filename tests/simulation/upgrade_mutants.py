"""Bugs that would end the way back from an upgrade too early, or never."""

from __future__ import annotations

from tests.simulation.mutant import Tests, mutant

KEEPER = "holdfast_partition_processor.leader.maintenance.upgrade_keeper"
RULES = "holdfast_partition_processor.model.cluster.upgrade"
UPGRADES = Tests("tests/simulation/test_upgrade.py")

UPGRADE_MUTANTS = (
    mutant(
        "finish-without-all-nodes",
        "an upgrade is finished while a member is missing",
        KEEPER,
        "if not (laggards := self.laggards()):",
        "if not (laggards := Laggards()):",
        UPGRADES,
    ),
    mutant(
        "stopped-node-counts-as-upgraded",
        "a node that was stopped in order to go back counts as upgraded",
        KEEPER,
        "if name not in connected and",
        "if not self._log.format_of(name) and",
        UPGRADES,
    ),
    mutant(
        "upgraded-cluster-is-new",
        "a cluster without deployments is taken for a new one",
        KEEPER,
        "leader.format > FIRST_FORMAT or ",
        "",
        UPGRADES,
    ),
    mutant(
        "older-founder-is-ignored",
        "a new cluster writes a format that one of its founders can't read",
        KEEPER,
        " and not laggards.older:",
        ":",
        UPGRADES,
    ),
    mutant(
        "period-survives-older-leader",
        "the rollback period goes on while the whole cluster runs the previous release",
        RULES,
        " and latest_older.issubset(period.older_starts)",
        "",
        UPGRADES,
    ),
    mutant(
        "period-survives-older-server",
        "the rollback period goes on while a single server runs the previous release",
        RULES,
        "period.sole_term == previous_term",
        "True",
        UPGRADES,
    ),
    mutant(
        "period-is-not-stored",
        "each leader begins the rollback period anew",
        KEEPER,
        "elif period != term.submitted:",
        "elif False:",
        UPGRADES,
    ),
)
