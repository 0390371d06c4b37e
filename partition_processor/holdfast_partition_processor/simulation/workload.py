"""Who asks for what in a world: clients, producers and readers of the public log, operators of groups."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, assert_never

from holdfast_log.node.replica import Replica
from holdfast_log.public.errors import NotReady, OffsetTrimmed
from holdfast_log.public.public_log import PublicLog
from holdfast_log.public.reader import LogReader
from holdfast_log.simulation.ledger import AskLog, Producer
from holdfast_log.types import LogError
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation.assembly import LOG_GROUP, node_name
from holdfast_partition_processor.simulation.client import Asked, Client, edit_state, operate
from holdfast_partition_processor.simulation.schedules import ScheduleMaker

if TYPE_CHECKING:
    from holdfast_partition_processor.simulation.node import SimulatedNode
    from holdfast_partition_processor.simulation.world import World

READ_RECORDS = 64


class Workload:
    """Implements `client.Cluster` and `producer.Logs`."""

    def __init__(self, world: World) -> None:
        self.clients: dict[int, Client] = {}
        self.producers: dict[int, Producer] = {}
        self.schedules: list[ScheduleMaker] = []
        self._world = world
        self._around = world.around
        self._dice = world.around.dice("clients")

    @property
    def finished(self) -> bool:
        return (
            all(client.result is not None for client in self.clients.values())
            and all(producer.idle for producer in self.producers.values())
            and all(schedule.done for schedule in self.schedules)
        )

    def begin(self, work: p.Work) -> None:
        match work:
            case p.Call():
                self.clients[work.number] = client = self._client(work)
                client.ask()
            case p.Operate():
                if work.call in self.clients:
                    self._around.history.note(f"{work.what} call {work.call}")
                    operate(work, self.clients[work.call], self)
            case p.Edit():
                self._around.history.note(f"edit {work.number} of object {work.key}")
                edit_state(work, self._around.settings.partitions, self)
            case p.Append():
                self._producer(work.producer).append(work.records, work.bytes)
            case p.TrimLog():
                self.ask_log(lambda log: self._trim(log, work.share))
            case p.ReadLog():
                self._read(work)
            case p.Members():
                self._change(work)
            case p.MoveLeader():
                self._move(work)
            case p.Tick():
                around = self._around
                maker = ScheduleMaker(work, around.settings.partitions, self, around.time, around.now_ms())
                self.schedules.append(maker)
                maker.ask()
            case _ as never:
                assert_never(never)

    def _client(self, call: p.Call) -> Client:
        around = self._around
        return Client(
            call,
            around.settings.partitions,
            around.dice("client", call.number),
            self,
            around.time,
            around.history,
            around.milestones,
            around.services.on_result,
            around.now_ms,
        )

    def _producer(self, number: int) -> Producer:
        known = self.producers.get(number)
        if known is None:
            around = self._around
            known = self.producers[number] = Producer(number, self, around.ledger, around.time, around.history)
        return known

    # ------------------------------------------------------------ reaching somebody

    def ask(self, partition: int, ask: Asked) -> None:
        leading = [node for node in self._up() if node.processors[partition].is_leading]
        node = self._choose(leading)
        if node is not None:
            self._visit(node, lambda: ask(node.processors[partition]))

    def ask_log(self, ask: AskLog) -> None:
        leading = [node for node in self._up() if node.parts is not None and node.parts.public_log.serves]
        node = self._choose(leading)
        if node is not None:
            self._visit_log(node, ask)

    def _visit_log(self, node: SimulatedNode, ask: AskLog) -> None:
        def visit() -> None:
            assert node.parts is not None
            ask(node.parts.public_log)

        self._visit(node, visit)

    def _visit(self, node: SimulatedNode, visit: Callable[[], None]) -> None:
        """In the node's process, unless it ends before."""
        process = node.process
        if process is None:
            return
        seconds = self._around.settings.network_ms * self._dice.random() / 500

        def arrive() -> None:
            if node.parts is not None and node.process is process:
                visit()

        self._around.time.call_later(seconds, lambda: process.run(arrive))

    def _up(self) -> list[SimulatedNode]:
        return [node for node in self._world.nodes if node.parts is not None]

    def _choose(self, leading: list[SimulatedNode]) -> SimulatedNode | None:
        """Most know who leads; some believe somebody else."""
        up = self._up()
        if leading and self._dice.random() < 0.8:
            return leading[-1]
        return self._dice.choice(up) if up else None

    # ------------------------------------------------------------ the public log

    def _trim(self, log: PublicLog, share: float) -> None:
        state = log.state
        before = state.first_offset + int((state.next_offset - state.first_offset) * share)
        try:
            log.trim(before, lambda: self._around.milestones.reach("public log trimmed"), lambda error: None)
        except LogError:
            return  # asked once; nobody promised that it would work

    def _read(self, work: p.ReadLog) -> None:
        node = self._world.nodes[work.node]
        asked_at = self._around.ledger.acknowledged

        def ask(log: PublicLog) -> None:
            def confirmed() -> None:
                # Who answers must know where the log begins and ends, see there.
                if log.readable:
                    self._around.ledger.on_tail(asked_at, log.state.next_offset)
                    self._around.milestones.reach("linearizable read")
                asyncio.get_running_loop().create_task(self._read_records(log))

            try:
                log.confirm_read(confirmed, lambda error: None)
            except LogError:
                return  # no leader is known

        self._visit_log(node, ask)

    async def _read_records(self, log: PublicLog) -> None:
        offset = log.state.first_offset
        reader = LogReader(log, offset, asyncio.Lock())
        try:
            records = await reader.next(READ_RECORDS, 1 << 20)
        except (OffsetTrimmed, NotReady):
            return  # somebody trimmed it, or this replica began anew
        except OSError:
            return  # an error of the disk is the reader's own
        self._around.ledger.on_read(offset, records)

    # ------------------------------------------------------------ groups

    def _at_leader(self, group: int) -> tuple[SimulatedNode, Replica] | None:
        for node in self._up():
            assert node.parts is not None
            replica = node.parts.log.group(group)
            if replica.is_leader:
                return node, replica
        return None

    def _group(self, number: int) -> int:
        """Partitions first, then the public log."""
        return number if number < self._around.settings.partitions else LOG_GROUP

    def _change(self, work: p.Members) -> None:
        found = self._at_leader(self._group(work.group))
        if found is None or not self._world.lost_disks.forgiven:
            return
        node, replica = found

        def change() -> None:
            try:
                replica.change_members(map(node_name, work.voters), map(node_name, work.learners))
            except LogError as error:
                self._around.history.note(f"membership stays: {error}")
                return
            self._around.history.note(f"membership of {work.group} changes to {work.voters} {work.learners}")
            self._around.milestones.reach("membership changes")
            _changed(node, replica)

        self._visit(node, change)

    def _move(self, work: p.MoveLeader) -> None:
        found = self._at_leader(self._group(work.group))
        if found is None:
            return
        node, replica = found

        def move() -> None:
            try:
                replica.raft.transfer_leadership(node_name(work.to))
            except LogError:
                return  # it leads no longer, or that one is no voter
            self._around.milestones.reach("leadership is moved")
            _changed(node, replica)

        self._visit(node, move)


def _changed(node: SimulatedNode, replica: Replica) -> None:
    """Its core was told something."""
    assert node.parts is not None
    node.parts.log.mark_dirty(replica)
