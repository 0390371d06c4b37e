"""The troubles that a node finds in itself. Its probes read them, and they are part of the cluster's list."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from holdfast_cluster.core.troubles.future_times import not_from_future
from holdfast_cluster.core.troubles.kinds import KINDS, Scope, describe
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.system.wall_clock import wall_clock_ms

Detector = Callable[[], Iterable[pb.Trouble]]
"""Yields a new message for each present trouble, with ``kind``, ``reason`` and, if it is known, ``since_ms``."""


class NodeTroubles:
    """It is built first, so that any component can add its detector."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._detectors: list[Detector] = []
        self._since_ms: dict[int, int] = {}  # By kind: when each present trouble was first found.

    def add(self, detector: Detector) -> None:
        self._detectors.append(detector)

    def find(self) -> list[pb.Trouble]:
        """Run the detectors. A node has one trouble of a kind at most, with all reasons that were given for it."""
        found: dict[int, pb.Trouble] = {}
        for trouble in (each for detect in self._detectors for each in detect()):
            assert KINDS[trouble.kind].scope is Scope.NODE, trouble
            known = found.setdefault(trouble.kind, trouble)
            if trouble.reason not in known.reason:
                known.reason += f"; {trouble.reason}"
        now_ms = wall_clock_ms()
        known_ms = {kind: not_from_future(ms, now_ms) for kind, ms in self._since_ms.items()}
        self._since_ms = {kind: each.since_ms or known_ms.get(kind, now_ms) for kind, each in found.items()}
        for kind, trouble in found.items():
            trouble.subject, trouble.since_ms = self._name, self._since_ms[kind]
            trouble.nodes.append(self._name)
        return [describe(each) for each in found.values()]
