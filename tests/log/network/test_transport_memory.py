"""The in-memory network injects exactly the faults that it is given, on virtual time."""

from __future__ import annotations

from collections.abc import Sequence

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Parcel
from holdfast_log.network.transport_memory import MemoryNetwork, MemoryTransport
from holdfast_log.raft.message import Heartbeat
from holdfast_log.runtime.virtual_time import VirtualTime


class TimedEvents:
    def __init__(self, time: VirtualTime) -> None:
        self.noted: list[tuple[float, str]] = []
        self._time = time

    def on_connected(self, peer: Hello) -> None:
        self.noted.append((self._time.now(), f"connected {peer.node}"))

    def on_disconnected(self, peer: str) -> None:
        self.noted.append((self._time.now(), f"disconnected {peer}"))

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None:
        commits = [parcel.message.commit for parcel in parcels]  # type: ignore[union-attr]
        self.noted.append((self._time.now(), f"{commits} from {peer}"))

    def on_dropped(self, peer: str, groups: Sequence[int]) -> None:
        raise AssertionError("the in-memory network has no queue limit")


def two_nodes() -> tuple[VirtualTime, MemoryNetwork, dict[str, MemoryTransport], dict[str, TimedEvents]]:
    time = VirtualTime()
    network = MemoryNetwork(time)
    transports = {name: network.transport("c", name) for name in "ab"}
    noting = {name: TimedEvents(time) for name in "ab"}
    for name, other in (("a", "b"), ("b", "a")):
        transports[name].connect(other, other)
        transports[name].start(noting[name], b"disk")
    time.run(0)
    for each in noting.values():
        each.noted.clear()
    return time, network, transports, noting


def beats(sender: str, to: str, *commits: int) -> list[Parcel]:
    return [Parcel(0, Heartbeat(sender, to, 1, commit, 0)) for commit in commits]


def test_fate_delays_drops_duplicates_and_reorders() -> None:
    time, network, transports, noting = two_nodes()
    fates = {1: (0.3,), 2: (), 3: (0.1, 0.2), 4: (0.1,)}
    network.fate = lambda sender, to, parcel: fates[parcel.message.commit]  # type: ignore[union-attr]
    transports["a"].send("b", beats("a", "b", 1, 2, 3, 4))
    time.run(1)
    assert noting["b"].noted == [(0.1, "[3, 4] from a"), (0.2, "[3] from a"), (0.3, "[1] from a")]
    assert network.sent == 4


def test_a_cut_in_one_direction_is_silent_and_heals() -> None:
    time, network, transports, noting = two_nodes()
    network.cut(("a", "b"))
    transports["a"].send("b", beats("a", "b", 1))
    transports["b"].send("a", beats("b", "a", 2))
    time.run(1)
    assert (noting["a"].noted, noting["b"].noted) == ([(0.0, "[2] from b")], [])
    network.heal()
    transports["a"].send("b", beats("a", "b", 3))
    time.run(1)
    assert noting["b"].noted == [(1.0, "[3] from a")]


def test_messages_in_flight_are_lost_with_their_connection() -> None:
    time, network, transports, noting = two_nodes()
    network.fate = lambda sender, to, parcel: (0.5,)
    transports["a"].send("b", beats("a", "b", 1))
    network.disconnect("b", "a")
    transports["a"].send("b", beats("a", "b", 2))
    time.run(0.1)
    network.heal()
    time.run(1)
    assert [what for _, what in noting["b"].noted] == ["disconnected a", "connected a"]
    assert [what for _, what in noting["a"].noted] == ["disconnected b", "connected b"]


def test_a_crashed_process_is_noticed_but_a_failed_machine_is_not() -> None:
    time, network, _, noting = two_nodes()
    network.crash("b", noticed=False)
    time.run(1)
    assert noting["a"].noted == []
    again = network.transport("c", "b")
    again.connect("a", "a")
    again.start(TimedEvents(time), b"another disk")
    network.crash("b")
    time.run(1)
    assert [what for _, what in noting["a"].noted] == ["connected b", "disconnected b"]


def test_messages_can_pass_through_the_codec() -> None:
    time, network, transports, noting = two_nodes()
    network.through_codec = lambda: True
    transports["a"].send("b", beats("a", "b", 7))
    time.run(1)
    assert noting["b"].noted == [(0.0, "[7] from a")]


def test_nodes_of_different_clusters_refuse_each_other() -> None:
    time = VirtualTime()
    network = MemoryNetwork(time)
    nodes = [network.transport(cluster, name) for cluster, name in (("one", "a"), ("another", "b"))]
    for node, other in zip(nodes, "ba", strict=True):
        node.connect(other, other)
        node.start(TimedEvents(time), b"disk")
    assert "belongs to cluster 'another', this node (a) to 'one'" in nodes[0].refusal
