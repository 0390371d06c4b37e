"""The invariants of an upgrade: the previous release reads every committed entry until the upgrade may be finished."""

from __future__ import annotations

from holdfast_log.simulation.history import Milestones, require
from holdfast_log.types import Entry, EntryKind
from holdfast_partition_processor.machine.deployments import CATALOG_PARTITION
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_partition_processor.model.log_encoding import decode_batch
from holdfast_partition_processor.simulation.plan import Settings


class UpgradeChecks:
    """Follows the committed entries of a run whose nodes begin on the previous release."""

    def __init__(self, settings: Settings, milestones: Milestones) -> None:
        assert settings.finish_after_ms is not None
        self.formats = [0] * settings.partitions
        """The format of each partition's latest committed entry."""
        self.is_requested = False
        """Whether a leader has accepted an operator's request to finish."""
        self.upgraded_nodes: set[str] = set()
        """The nodes that have run this release at some time."""
        self.older_terms: set[int] = set()
        """The terms in which the previous release has led partition 0."""
        self._nodes = settings.nodes
        self._finish_after_ms = settings.finish_after_ms
        self._milestones = milestones
        self._indexes = [0] * settings.partitions
        self._older_entry_ms = 0  # The time of the latest entry of those terms.

    @property
    def is_complete(self) -> bool:
        return min(self.formats) == FORMAT_VERSION

    def on_entry(self, partition: int, entry: Entry) -> None:
        if entry.kind is not EntryKind.NORMAL or entry.index <= self._indexes[partition]:
            return
        batch, before = decode_batch(entry.payload), self.formats[partition]
        self._indexes[partition], self.formats[partition] = entry.index, batch.version
        require(batch.version >= before, "formats only rise", f"partition {partition} returns to {batch.version}")
        if partition != CATALOG_PARTITION:
            is_allowed = batch.version < FORMAT_VERSION or self.formats[CATALOG_PARTITION] == FORMAT_VERSION
            require(is_allowed, "the finish comes first", f"partition {partition} has the new format before it")
        elif entry.term in self.older_terms:
            self._older_entry_ms = batch.now_ms
        elif 0 < before < batch.version:
            self._check_finish(batch.now_ms)

    def _check_finish(self, now_ms: int) -> None:
        upgraded, waited_ms = sorted(self.upgraded_nodes), now_ms - self._older_entry_ms
        require(len(upgraded) == self._nodes, "the finish needs all nodes", f"only {upgraded} were upgraded")
        is_due = self.is_requested or waited_ms >= self._finish_after_ms
        require(is_due, "no early finish", f"the previous release led {waited_ms} ms before the finish")
        self._milestones.reach("an operator finishes an upgrade" if self.is_requested else "a rollback period ends")
