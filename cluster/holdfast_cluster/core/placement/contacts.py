"""Judges how steady this node's contact with each other node is.

Two nodes are in *contact* while both their connections are up: the one for Raft, and the link. A peer is

* *returning* from a break until the contact has lasted for a while. Rebalancing gives it no leadership meanwhile;
* *flapping* if, in addition, a connection to the same process of it has broken several times.

A returning node can still lead if another node fails, stops or is drained, or if an operator chooses it.

Both ends see a connection break. So a node blames itself only if most of the cluster's servers seem to flap.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

UNBROKEN_SECONDS = 10.0
"""How long a contact must last after a break. Workers reconnect in that time, and a link that is still bad breaks."""
FLAPS_MIN = 3
FLAPS_SECONDS = 60.0
"""A connection flaps if it was opened again `FLAPS_MIN` times in this time. One outage may break it twice."""


class Contact(NamedTuple):
    """Identifies a peer's process and the two connections to it. Each new connection has another number."""

    boot: bytes
    raft: int
    link: int


@dataclass(slots=True)
class _History:
    latest: Contact | None = None
    is_absent: bool = False
    lost_at: float = -math.inf
    restored_at: float = -math.inf
    raft_reopened_at: deque[float] = field(default_factory=lambda: deque(maxlen=FLAPS_MIN))
    link_reopened_at: deque[float] = field(default_factory=lambda: deque(maxlen=FLAPS_MIN))

    def lose(self, now: float) -> None:
        if not self.is_absent:
            self.is_absent, self.lost_at = True, now

    def see(self, contact: Contact, now: float) -> None:
        before, self.latest = self.latest, contact
        if before is not None and before != contact:
            self.lose(now)
            if before.raft != contact.raft:
                self.raft_reopened_at.append(now)
            if before.link != contact.link:
                self.link_reopened_at.append(now)
            if before.boot != contact.boot:  # A restart says nothing about the network.
                self.raft_reopened_at.clear()
                self.link_reopened_at.clear()
        if self.is_absent:
            self.is_absent, self.restored_at = False, now

    def has_flapped(self, now: float) -> bool:
        both = (self.raft_reopened_at, self.link_reopened_at)
        return any(len(times) == FLAPS_MIN and now - times[0] < FLAPS_SECONDS for times in both)


class Contacts:
    """The recent history of this node's contact with each peer, from periodic observations."""

    def __init__(self) -> None:
        self._peers: dict[str, _History] = {}

    def observe(self, contacts: Mapping[str, Contact], silent: Iterable[str], now: float) -> None:
        """Record the present contacts. A first contact is a return only if the cluster knew the peer as ``silent``."""
        for name in {*self._peers, *contacts, *silent}:
            history = self._peers.get(name) or self._peers.setdefault(name, _History())
            if name in contacts:
                history.see(contacts[name], now)
            else:
                history.lose(now)

    def returning(self, now: float) -> dict[str, float]:
        """Return the peers that are absent or returning, each with the time at which its latest break began."""
        return {
            name: history.lost_at
            for name, history in self._peers.items()
            if history.is_absent or now - history.restored_at < UNBROKEN_SECONDS
        }

    def flapping(self, now: float) -> set[str]:
        return {name for name in self.returning(now) if self._peers[name].has_flapped(now)}
