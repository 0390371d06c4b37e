"""Loads the log node of the previous release into this process, to run next to this release's on virtual time."""

from __future__ import annotations

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from unittest.mock import patch

from holdfast_log import LogNode
from tests.system.harness.releases import PACKAGES, PREVIOUS, code_of

MODULES = (
    "raft.ready",
    "raft.following",
    "raft.replication",
    "raft.leadership",
    "raft.raft",
    "rejoin.trust",
    "rejoin.readmission",
    "node.replica",
    "node.snapshot_files",
    "node.snapshots",
    "node.hosting",
    "node.peers",
    "node.log_node",
)
"""The modules that decide what a node sends and counts, each after those that it imports. Both releases share the rest,
such as the classes of messages, whose new fields the previous release neither sets nor reads.
"""


def previous_log_node(directory: Path) -> type[LogNode]:
    package = Path(code_of(PREVIOUS, directory)[PACKAGES.index("log")], "holdfast_log")
    with patch.dict(sys.modules):
        for name in MODULES:
            spec = spec_from_file_location(f"holdfast_log.{name}", package / f"{name.replace('.', '/')}.py")
            assert spec is not None
            assert spec.loader is not None
            sys.modules[spec.name] = module_from_spec(spec)
            spec.loader.exec_module(sys.modules[spec.name])
        return sys.modules["holdfast_log.node.log_node"].LogNode
