"""Seeded randomness, and the random faults of the simulated network.

Each concern has its own generator, so that a change in one does not affect the others.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence

from holdfast_log.network.messages import Parcel, Standing, Verdict
from holdfast_log.network.transport_memory import MemoryNetwork


def seeded_rng(seed: int, *concern: object) -> random.Random:
    """Return the generator for one concern. It is the same in every process: string seeds use SHA-512, not `hash`."""
    return random.Random("/".join(map(str, (seed, *concern))))


REORDER_DELAY_FACTOR = 20
"""A reordered message is delayed by up to this multiple of the usual delay."""


class NetworkFaults:
    """Drops, duplicates, delays and reorders the messages of a `MemoryNetwork`, and cuts its links.

    ``loss``, ``duplication`` and ``reordering`` are probabilities per message.
    """

    def __init__(
        self, network: MemoryNetwork, rng_of: Callable[[str, str], random.Random], delay_seconds: float
    ) -> None:
        self.loss = 0.0
        self.duplication = 0.0
        self.reordering = 0.0
        self.sent: dict[tuple[str, str], int] = {}
        """Number of messages sent, by link."""

        self._network = network
        self._rng_of = rng_of
        self._delay_seconds = delay_seconds
        self._rngs: dict[tuple[str, str], random.Random] = {}
        self._cuts: dict[int, tuple[tuple[tuple[str, str], ...], bool]] = {}
        self._next_cut = 0
        codec_rng = rng_of("codec", "")
        network.fate = self._fate
        network.through_codec = lambda: codec_rng.random() < 0.1

    def _fate(self, sender: str, to: str, parcel: Parcel) -> Sequence[float]:
        link = (sender, to)
        rng = self._rngs.get(link)
        if rng is None:
            rng = self._rngs[link] = self._rng_of(sender, to)
        self.sent[link] = self.sent.get(link, 0) + 1
        if rng.random() < self.loss and not isinstance(parcel.message, Standing | Verdict):
            return ()  # these two are sent once per connection, and a real connection loses nothing while it lasts
        delays = [self._delay(rng)]
        if rng.random() < self.duplication:
            delays.append(self._delay(rng))
        return delays

    def _delay(self, rng: random.Random) -> float:
        delay = self._delay_seconds * (0.5 + rng.random())
        return delay * REORDER_DELAY_FACTOR * rng.random() if rng.random() < self.reordering else delay

    # ------------------------------------------------------------ cuts

    def cut(self, links: Iterable[tuple[str, str]], *, noticed: bool) -> int:
        """Drop all messages from the first node of each link to the second. Return the number to pass to `heal`.

        With ``noticed``, the connections break in both directions.
        """
        self._next_cut += 1
        self._cuts[self._next_cut] = (tuple(links), noticed)
        self._apply_cut(self._next_cut)
        return self._next_cut

    def heal(self, number: int) -> None:
        if self._cuts.pop(number, None) is not None:
            self._network.heal()
            for left in self._cuts:
                self._apply_cut(left)

    def heal_all(self) -> None:
        self._cuts.clear()
        self._network.heal()
        self.loss = self.duplication = self.reordering = 0.0

    def _apply_cut(self, number: int) -> None:
        links, noticed = self._cuts[number]
        for sender, to in links:
            if noticed:
                self._network.disconnect(sender, to)
            else:
                self._network.cut((sender, to))
