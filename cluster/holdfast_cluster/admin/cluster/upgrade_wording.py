"""Describes the state of an upgrade, in the same words for the command line, the web UI and the log."""

from __future__ import annotations

from holdfast_cluster.admin.display import format_time
from holdfast_partition_processor.leader.maintenance.upgrade_keeper import UpgradeState
from holdfast_partition_processor.model.cluster.release import WAITING_CHANGES
from holdfast_partition_processor.model.cluster.upgrade import Laggards, UpgradePhase
from holdfast_partition_processor.model.command import FORMAT_VERSION, PEER_FORMAT_MIN
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.quantity import format_duration
from holdfast_proto.version import FINISH_UPGRADE, PREVIOUS_VERSION

_UPGRADE = f"upgrade to data format {FORMAT_VERSION}"
"""Several releases write one format, so the finish says nothing about which of them the nodes run."""


def describe(state: UpgradeState | None, finish_after_ms: int) -> pb.UpgradeStatus:
    """``state`` is None if the leader of partition 0 has not told it."""
    if state is None:
        return pb.UpgradeStatus(
            summary=f"Only the leader of partition 0 knows whether the {_UPGRADE} is finished, and it does not respond."
        )
    status = pb.UpgradeStatus(phase=pb.UpgradeStatus.Phase.Value(state.phase.name))
    if state.phase in (UpgradePhase.FINISHING, UpgradePhase.FINISHED):
        done = "finished" if state.phase is UpgradePhase.FINISHED else "being finished"
        status.summary = f"The {_UPGRADE} is {done}, so release {PREVIOUS_VERSION} can't open the data."
        status.data_format = FORMAT_VERSION
        return status
    status.data_format, status.previous_release = PEER_FORMAT_MIN, PREVIOUS_VERSION
    status.finishes_at_ms = state.finishes_at_ms
    status.older_nodes.extend(state.laggards.older)
    status.absent_nodes.extend(state.laggards.absent)
    status.waiting_changes.extend(WAITING_CHANGES)
    if state.phase is UpgradePhase.REVERSIBLE:
        end = format_time(state.finishes_at_ms)
    else:
        end = f"{format_duration(finish_after_ms)} after the last node is upgraded"
    status.summary = (
        f"Release {PREVIOUS_VERSION} can still open the data, until {end} or until you run {FINISH_UPGRADE}."
    )
    if state.laggards:
        status.summary += f" The finish needs every node, but {_list_laggards(state.laggards)}."
    return status


def missing_members(laggards: Laggards) -> str:
    """Return the refusal of a finish."""
    return (
        f"finishing the upgrade needs every node connected on a release after {PREVIOUS_VERSION}, "
        f"but {_list_laggards(laggards)}"
    )


def _list_laggards(laggards: Laggards) -> str:
    groups = (laggards.older, f"on {PREVIOUS_VERSION}"), (laggards.absent, "not connected")
    return ", and ".join(
        f"{', '.join(names)} {'is' if len(names) == 1 else 'are'} {how}" for names, how in groups if names
    )
