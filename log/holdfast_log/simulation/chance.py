"""Chance: one source of dice per concern, so that a change in one leaves the others as they were; and what a network
does to messages by them.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence

from holdfast_log.network.messages import Parcel, Standing, Verdict
from holdfast_log.network.transport_memory import MemoryNetwork


def seeded_rng(seed: int, *concern: object) -> random.Random:
    """The same for the same arguments, in every process: strings are seeds by their SHA-512, not by `hash`."""
    return random.Random("/".join(map(str, (seed, *concern))))


SLOWEST = 20
"""So many times the usual delay is the delay of a message that is overtaken."""


class NetworkFaults:
    """``loss``, ``doubling`` and ``overtaking`` are shares of all messages."""

    def __init__(
        self, network: MemoryNetwork, dice_of: Callable[[str, str], random.Random], delay_seconds: float
    ) -> None:
        self.loss = 0.0
        self.doubling = 0.0
        self.overtaking = 0.0
        self.sent: dict[tuple[str, str], int] = {}
        """Messages by link."""

        self._network = network
        self._dice_of = dice_of
        self._delay_seconds = delay_seconds
        self._dice: dict[tuple[str, str], random.Random] = {}
        self._cuts: dict[int, tuple[tuple[tuple[str, str], ...], bool]] = {}
        self._next_cut = 0
        codec_dice = dice_of("codec", "")
        network.fate = self._fate
        network.through_codec = lambda: codec_dice.random() < 0.1

    def _fate(self, sender: str, to: str, parcel: Parcel) -> Sequence[float]:
        link = (sender, to)
        dice = self._dice.get(link)
        if dice is None:
            dice = self._dice[link] = self._dice_of(sender, to)
        self.sent[link] = self.sent.get(link, 0) + 1
        if dice.random() < self.loss and not isinstance(parcel.message, Standing | Verdict):
            return ()  # those two are said once a connection, which loses nothing as long as it lasts
        delays = [self._delay(dice)]
        if dice.random() < self.doubling:
            delays.append(self._delay(dice))
        return delays

    def _delay(self, dice: random.Random) -> float:
        delay = self._delay_seconds * (0.5 + dice.random())
        return delay * SLOWEST * dice.random() if dice.random() < self.overtaking else delay

    # ------------------------------------------------------------ cuts

    def cut(self, links: Iterable[tuple[str, str]], *, noticed: bool) -> int:
        """From the first to the second of each link nothing arrives any more, until `heal` with the number that is
        returned. ``noticed``: the connections break, in both directions."""
        self._next_cut += 1
        self._cuts[self._next_cut] = (tuple(links), noticed)
        self._cut_anew(self._next_cut)
        return self._next_cut

    def heal(self, number: int) -> None:
        if self._cuts.pop(number, None) is not None:
            self._network.heal()
            for left in self._cuts:
                self._cut_anew(left)

    def heal_all(self) -> None:
        self._cuts.clear()
        self._network.heal()
        self.loss = self.doubling = self.overtaking = 0.0

    def _cut_anew(self, number: int) -> None:
        links, noticed = self._cuts[number]
        for sender, to in links:
            if noticed:
                self._network.disconnect(sender, to)
            else:
                self._network.cut((sender, to))
