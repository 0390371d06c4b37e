"""Bugs that would end the way back from an upgrade too early, or never."""

from __future__ import annotations

from tests.simulation.mutant import Tests, mutant

KEEPER = "holdfast_partition_processor.leader.upgrade_keeper"
RULES = "holdfast_partition_processor.model.upgrade"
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
        "(FORMAT_VERSION, previous_term)",
        "(FORMAT_VERSION, period.term)",
        UPGRADES,
    ),
    mutant(
        "period-survives-older-follower",
        "the rollback period goes on while one node runs the previous release",
        RULES,
        "if laggards.older:",
        "if False:",
        UPGRADES,
    ),
    mutant(
        "period-is-not-stored",
        "each leader begins the rollback period anew",
        KEEPER,
        "elif term.since_ms != term.submitted_ms:",
        "elif False:",
        UPGRADES,
    ),
)
