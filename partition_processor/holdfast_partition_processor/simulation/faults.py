"""How each kind of fault is done to a world."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias, assert_never

from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation.assembly import node_name

if TYPE_CHECKING:
    from holdfast_partition_processor.simulation.node import SimulatedNode
    from holdfast_partition_processor.simulation.world import World


def inject(fault: p.Fault, world: World) -> None:
    match fault:
        case p.EndpointDown():
            world.endpoint.crash()
            world.time.call_later(fault.seconds, world.endpoint.restart)
        case p.Cut():
            _cut(fault, world)
        case p.BadNetwork():
            weather = world.weather
            weather.loss, weather.doubling, weather.overtaking = fault.loss, fault.doubling, fault.overtaking
            world.time.call_later(fault.seconds, world.calm)
        case _:
            _break(fault, world.nodes[fault.node], world)


NodeFault: TypeAlias = (
    p.Crash
    | p.Stop
    | p.Pause
    | p.SlowDisk
    | p.DiskError
    | p.FullDisk
    | p.BrokenTables
    | p.ClockJump
    | p.Rot
    | p.Wipe
    | p.Restore
)


def _break(fault: NodeFault, node: SimulatedNode, world: World) -> None:
    match fault:
        case p.Crash(point=""):
            node.crash(fault)
        case p.Crash():
            node.arm(fault)
        case p.Stop():
            node.stop(fault.down_seconds)
        case p.Pause():
            _pause(fault, node, world)
        case p.SlowDisk():
            node.slow_seconds = fault.job_seconds
            world.time.call_later(fault.seconds, node.hurry)
        case p.DiskError():
            node.disk.fail_next(fault.call, fault.errno, fault.times)
        case p.FullDisk():
            node.fill_disk()
            world.time.call_later(fault.seconds, node.empty_disk)
        case p.BrokenTables():
            node.tables[fault.partition].broken = True
        case p.ClockJump():
            world.jump_clock(node, fault.ms)
        case p.Rot() | p.Wipe():
            world.lost_disks.lose(fault, node)
        case p.Restore():
            world.lost_disks.restore(fault, node)
        case _ as never:
            assert_never(never)


def _cut(fault: p.Cut, world: World) -> None:
    names = [(node_name(one), node_name(other)) for one in fault.senders for other in fault.receivers if one != other]
    links = [*names, *((other, one) for one, other in names)] if fault.both else names
    number = world.weather.cut(links, noticed=fault.noticed)
    world.time.call_later(fault.seconds, lambda: world.weather.heal(number))


def _pause(fault: p.Pause, node: SimulatedNode, world: World) -> None:
    process = node.process
    if process is not None:
        process.pause()
        world.time.call_later(fault.seconds, process.resume)
