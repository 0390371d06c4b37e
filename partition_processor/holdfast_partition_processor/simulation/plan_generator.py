"""Generates the plan of a simulation run from a seed: the cluster's settings, the clients' work and the faults.

Each seed has its own mix of faults and its own limits, which may be tiny or generous (swarm testing). A ``draw_``
function picks a value at random.
"""

from __future__ import annotations

import errno
import random
from dataclasses import dataclass

from msgspec.structs import replace

from holdfast_log.simulation.chance import seeded_rng
from holdfast_partition_processor.simulation import plan as p
from holdfast_partition_processor.simulation import program as g
from holdfast_partition_processor.simulation.progress import YIELD_SECONDS_MAX

KEYS = ("a", "b", "c")
POINTS = (
    "apply: after",
    "apply: before",
    "disk: after create",
    "disk: after rename",
    "disk: after sync",
    "disk: after sync directory",
    "disk: after unlink",
    "disk: after write",
    "disk: before create",
    "disk: before rename",
    "disk: before sync",
    "disk: before sync directory",
    "disk: before unlink",
    "disk: before write",
    "disk: read",
    "send: after",
    "send: before",
    "tables: after commit",
    "tables: before commit",
)
"""The named points in the code at which a crash can be injected."""

FAULT_KINDS = ("crash", "power", "stop", "pause", "slow", "error", "full", "tables", "clock", "endpoint")
NETWORK_FAULT_KINDS = ("cut", "isolate", "bad network")
HUNG_WORKERS = ("", "", "wal", "segments", "tables")
"""The choices for `HungDisk.only`."""
LASTING_SHARE = 0.4
FAULTS_PER_SECOND_MAX = 1.5
WORK_PER_SECOND_MAX = 10.0
FILLING_SHARE = 0.2
UPGRADE_SHARE = 0.2
HARDWARE_SHARE = 0.2
DEPTH_MAX = 2


@dataclass(frozen=True)
class Focus:
    """Narrows the random choices of a plan. If ``faults`` is None, each seed picks its own kinds of faults."""

    nodes: tuple[int, ...] = (1, 3, 3, 3, 4, 5)
    faults: tuple[str, ...] | None = None
    log_share: float | None = None
    """The share of the work that uses the public log."""

    group_share: float | None = None
    """The share of the work that changes the members or leaders of groups."""

    hot_key_share: float = 0.2
    """The share of seeds in which calls queue up on one object."""


def draw_plan(seed: int, steps: int, focus: Focus | None = None) -> p.Plan:
    """Return the plan for a seed. The result depends only on the arguments."""
    seconds, focus = steps * p.STEP_SECONDS, focus or Focus()
    settings = draw_settings(seeded_rng(seed, "settings"), focus)
    work = draw_work(seeded_rng(seed, "work"), seconds, settings, focus)
    work += draw_schedules(seeded_rng(seed, "schedules"), seconds)
    faults = draw_faults(seeded_rng(seed, "faults"), seconds, settings, focus)
    plan = p.Plan(seed, steps, settings, tuple(work), tuple(faults))
    if focus.faults is None:
        plan = draw_bad_disks(seeded_rng(seed, "bad disks"), plan)
    rng = seeded_rng(seed, "hot key")
    if rng.random() < focus.hot_key_share:
        plan = draw_hot_key(rng, plan)
    rng = seeded_rng(seed, "filling disks")
    if focus.faults is None and rng.random() < FILLING_SHARE:
        plan = draw_filling_disks(rng, plan)
    rng = seeded_rng(seed, "upgrade")
    if focus.faults is None and rng.random() < UPGRADE_SHARE:
        plan = draw_upgrade(rng, plan)
    rng = seeded_rng(seed, "hardware")
    if focus.faults is None and rng.random() < HARDWARE_SHARE:
        plan = draw_hardware(rng, plan)
    rng = seeded_rng(seed, "bursts")
    return draw_bursts(rng, plan) if rng.random() < 0.25 else plan


def draw_hardware(rng: random.Random, plan: p.Plan) -> p.Plan:
    """Give the links a bandwidth, and the disks unequal speeds."""
    factors = tuple(rng.choice((0.25, 0.5, 1.0)) for _ in range(plan.settings.nodes))
    settings = replace(plan.settings, link_bytes_per_second=rng.choice((2e5, 2e6)), disk_factors=factors)
    return replace(plan, settings=settings)


def draw_upgrade(rng: random.Random, plan: p.Plan) -> p.Plan:
    """Upgrade the nodes during the storm, and let some go back, often within moments of a request to finish."""
    nodes, faults = range(plan.settings.nodes), list(plan.faults)
    faults += [p.Install(rng.uniform(0.05, 0.4) * plan.seconds, node) for node in nodes]
    for _ in range(rng.randrange(1, 4)):
        at = rng.uniform(0.3, 1.0) * plan.seconds
        if rng.random() < 0.7:
            faults.append(p.FinishUpgrade(at))
        for node in rng.sample(nodes, rng.choice((1, 1, len(nodes)))):
            back = max(0.0, at + rng.uniform(-0.3, 1.0) * rng.choice((0.002, 0.02, 0.5)))
            faults.append(p.Install(back, node, previous=True, down_seconds=rng.choice((0.001, 0.2))))
            faults.append(p.Install(back + rng.choice((0.5, 2.0)), node))
    return replace(
        plan,
        settings=replace(plan.settings, finish_after_ms=rng.choice((0, 2_000, 8_000, 8_000))),
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
    )


def draw_filling_disks(rng: random.Random, plan: p.Plan) -> p.Plan:
    """Let one volume or all of them fill during the storm, and perhaps one for good after it."""
    nodes, lasting = plan.settings.nodes, plan.lasting_fault
    filling = p.FillingDisk(
        rng.random() * plan.seconds, rng.randrange(nodes), rng.choice((1.0, 4.0)), rng.random() < 0.5
    )
    if lasting is None and nodes > 1 and rng.random() < 0.5:
        lasting = p.FillingDisk(0.0, rng.randrange(nodes), 8.0)
    return replace(
        plan,
        settings=replace(plan.settings, space_check_seconds=0.25),
        faults=tuple(sorted((*plan.faults, filling), key=lambda fault: fault.at)),
        lasting_fault=lasting,
    )


def draw_bad_disks(rng: random.Random, plan: p.Plan) -> p.Plan:
    """Add disks that hang during the storm to some plans, and a lasting fault to some clusters."""
    nodes, faults = plan.settings.nodes, list(plan.faults)
    for _ in range(rng.choice((0, 0, 0, 1, 3))):
        at, seconds = rng.random() * plan.seconds, rng.choice((0.5, 3.0, 8.0))
        faults.append(p.HungDisk(at, rng.randrange(nodes), seconds, rng.choice(HUNG_WORKERS)))
    lasting = draw_lasting_fault(rng, rng.randrange(nodes)) if nodes > 1 and rng.random() < LASTING_SHARE else None
    return replace(plan, faults=tuple(sorted(faults, key=lambda fault: fault.at)), lasting_fault=lasting)


def draw_lasting_fault(rng: random.Random, node: int) -> p.LastingFault:
    if rng.random() < 0.3:
        return p.SlowDisk(0.0, node, YIELD_SECONDS_MAX, rng.choice((0.08, 0.3, 1.0)))
    return p.HungDisk(0.0, node, rng.choice((1.0, 7.0)), rng.choice(HUNG_WORKERS))


def draw_hot_key(rng: random.Random, plan: p.Plan) -> p.Plan:
    """Add queues of calls on one object, often just before a fault, and operators who interfere with them."""
    work, key = list(plan.work), rng.choice(KEYS)
    moments = [max(0.0, fault.at - 0.02 * rng.random()) for fault in plan.faults]
    moments += [plan.steps * p.STEP_SECONDS * rng.random() for _ in range(4)]
    number = 8 * len(work)  # The calls below avoid the numbers of calls under the limit, except for a few.
    for at in rng.sample(moments, 4):
        span, numbers = rng.choice((0.003, 0.02, 0.1)), []
        for _ in range(rng.randrange(3, 10)):
            number += 4
            numbers.append(number + 3 * (rng.random() < 0.05))
            program = draw_program(rng, key, 1) if rng.random() < 0.3 else g.Program((g.Read(), g.Write(1)))
            work.append(p.ClientCall(at, numbers[-1], program, key))
        for _ in range(rng.randrange(4)):
            number += 4
            what, when = rng.choice(("cancel", "kill", "pause", "edit")), at + span * rng.random()
            work.append(p.Edit(when, key, number) if what == "edit" else p.Operate(when, what, rng.choice(numbers)))
    return replace(plan, work=tuple(sorted(work, key=lambda each: each.at)))


def draw_bursts(rng: random.Random, plan: p.Plan) -> p.Plan:
    """Return a variant of the plan whose calls are short and arrive in bursts."""
    settings = replace(
        plan.settings, attempts_max=1000, inactivity_timeout_ms=2_000, suspends=rng.choice((0.0, 0.0, 0.3))
    )
    apart = rng.choice((0.001, 0.2, 1.0))  # seconds
    work = [
        replace(each, at=each.at // apart * apart, program=each.program if each.again else shortened(rng, each.program))
        if isinstance(each, p.ClientCall)
        else each
        for each in plan.work
    ]
    return replace(plan, settings=settings, work=tuple(sorted(work, key=lambda each: each.at)))


def shortened(rng: random.Random, program: g.Program) -> g.Program:
    """Leave out most sleeps, failures and stream items."""
    steps: list[g.Step] = []
    for step in program.steps:
        if isinstance(step, g.CallHandler | g.Send):
            steps.append(replace(step, program=shortened(rng, step.program)))
        elif isinstance(step, g.Run) and rng.random() < 0.9:
            steps.append(g.Run(g.QUIET + step.name))
        elif not isinstance(step, g.Sleep | g.Fail) or rng.random() < 0.2:
            steps.append(step)
    return replace(program, steps=tuple(steps))


def draw_settings(rng: random.Random, focus: Focus) -> p.Settings:
    attempts_max = rng.choice((1, 2, 1000))
    # With few attempt slots, an attempt that waits for another must suspend soon to free its slot.
    inactivity_timeouts = (0, 100, 60_000) if attempts_max == 1000 else (0, 100)
    nodes = rng.choice(focus.nodes)
    bad = rng.choice((0.0, 0.0, 0.02, 0.1))
    return p.Settings(
        nodes=nodes,
        voters=min(nodes, rng.choice((3, 3, 5))),
        partitions=rng.choice((1, 2, 3)),
        segment_bytes=rng.choice((4096, 4096, 8192, 64 * 1024)),
        flushes_in_flight_max=rng.choice((1, 2, 3)),
        flush_bytes_max=rng.choice((64, 1024, 1 << 20)),
        rewrite_segments_behind=rng.choice((1, 2, 4)),
        replay_batch_bytes=rng.choice((1, 1024, 1 << 20)),
        checkpoint_seconds=rng.choice((0.02, 0.1, 0.5)),
        checkpoint_bytes=rng.choice((1024, 16 * 1024)),
        log_tail_entries=rng.choice((0, 1, 8, 64)),
        disk_ms=rng.choice((0.1, 1.0, 5.0)),
        tables_ms=rng.choice((1.0, 20.0)),
        endpoint_ms=rng.choice((0.2, 1.0, 10.0)),
        network_ms=rng.choice((0.1, 0.5, 5.0)),
        loss=bad * rng.random(),
        duplication=bad * rng.random(),
        reordering=bad * rng.random(),
        tick_seconds=rng.choice((0.02, 0.05, 0.05)),
        election_ticks=rng.choice((4, 10, 10)),
        append_bytes_max=rng.choice((1, 256, 1 << 20)),
        inflight_messages_max=rng.choice((1, 2, 8)),
        quiesce_ticks=rng.choice((0, 5, 60)),
        memory_tail_bytes=rng.choice((1, 1024, 1 << 20)),
        log_tail_bytes=rng.choice((0, 1024, 16 * 1024, 1 << 20)),
        clock_drift=rng.choice((0.0, 0.01, 0.2)),
        attempts_max=attempts_max,
        suspends=rng.choice((0.0, 0.5, 1.0)),
        inactivity_timeout_ms=rng.choice(inactivity_timeouts),
        short_writes=rng.random() < 0.2,
        small_checkpoint_seconds=rng.choice((0.0, 0.0, 0.0, 20.0)),
    )


# ---------------------------------------------------------------- work


def draw_work(rng: random.Random, seconds: float, settings: p.Settings, focus: Focus) -> list[p.Work]:
    count = max(1, int(seconds * rng.random() * WORK_PER_SECOND_MAX))
    times = sorted(rng.random() * seconds for _ in range(count))
    log_share, group_share = rng.choice((0.1, 0.4)), rng.choice((0.0, 0.05, 0.2)) if settings.nodes > 1 else 0.0
    log_share = log_share if focus.log_share is None else focus.log_share
    group_share = group_share if focus.group_share is None else focus.group_share
    work: list[p.Work] = []
    for number, at in enumerate(times):
        chance = rng.random()
        if chance < group_share:
            work.append(draw_group_work(rng, at, settings))
        elif chance < group_share + log_share:
            work.append(draw_log_work(rng, at, settings))
        elif rng.random() < 0.1 and number:
            work.append(p.Operate(at, rng.choice(("cancel", "kill", "pause", "pause")), rng.randrange(number)))
        else:
            work.append(draw_call(rng, at, number))
    return work


def draw_schedules(rng: random.Random, seconds: float) -> list[p.Work]:
    """Draw schedules, which may outlast the storm. Most plans have none."""
    count = rng.choice((0, 0, 0, 1, 3))
    return [
        p.Tick(
            rng.random() * seconds,
            number,
            g.Program((g.Run("tick"), g.Sleep(rng.choice((0, 0, 400))))),
            every_ms=rng.choice((50, 200, 1000)),
            lasts_ms=int(1000 * rng.choice((1.0, seconds)) * rng.random()),
            overlap=rng.choice((0, 1, 1, 3)),
            missed=rng.choice((0, 1, 1, 1)),
        )
        for number in range(count)
    ]


def draw_call(rng: random.Random, at: float, number: int) -> p.ClientCall:
    key = rng.choice(KEYS) if rng.random() < 0.6 else None
    again = f"once{rng.randrange(5)}" if rng.random() < 0.1 else None
    program = _fixed_program(again) if again else draw_program(rng, key, DEPTH_MAX)
    delay_ms = rng.randrange(1, 500) if rng.random() < 0.1 else 0
    return p.ClientCall(at, number, program, key=key, again=again, delay_ms=delay_ms)


def draw_log_work(rng: random.Random, at: float, settings: p.Settings) -> p.Work:
    kind = rng.randrange(8)
    if kind == 0:
        return p.TrimLog(at, rng.choice((0.5, 1.0)))
    if kind < 3:
        return p.ReadLog(at, rng.randrange(settings.nodes))
    return p.Append(at, rng.randrange(3), rng.choice((1, 1, 5)), rng.choice((1, 20, 500)))


def draw_group_work(rng: random.Random, at: float, settings: p.Settings) -> p.Work:
    """Draw a leadership transfer, or a change to a complete target membership, which new voters join as learners."""
    group = rng.randrange(settings.partitions + 1)
    nodes = range(settings.nodes)
    if rng.random() < 0.4:
        return p.MoveLeader(at, group, rng.choice(nodes))
    voters = sorted(rng.sample(nodes, rng.choice((1, 2, 3, 3, min(5, settings.nodes)))))
    learners = [node for node in nodes if node not in voters and rng.random() < 0.7]
    return p.Members(at, group, tuple(voters), tuple(learners))


def _fixed_program(again: str) -> g.Program:
    """Return a program that depends only on the idempotency key and is valid for both services."""
    return g.Program((g.Run(again),), is_task=True)


def draw_program(rng: random.Random, key: str | None, depth: int, above: str = "") -> g.Program:
    """Draw a program that calls only objects with keys greater than ``above``, so that calls cannot deadlock."""
    above = key or above
    between: list[g.Step] = [draw_step(rng, above, depth) for _ in range(rng.randrange(3))]
    if rng.random() < 0.2:
        between.insert(rng.randrange(len(between) + 1), g.Fail(rng.randrange(1, 4)))
    if key is None:
        return g.Program(tuple(between), is_task=[type(step) for step in between] == [g.Run])
    return g.Program((g.Read(), *between, g.Write(rng.randrange(1, 10))))


def draw_step(rng: random.Random, above: str, depth: int) -> g.Step:
    kind = rng.randrange(4 if depth else 2)
    if kind == 0:
        return g.Run(f"step{rng.randrange(100)}")
    if kind == 1:
        return g.Sleep(rng.choice((0, 1, 20, 300)))
    other = rng.choice([None, *(key for key in KEYS if key > above)])
    program = draw_program(rng, other, depth - 1, above)
    if kind == 2:
        return g.CallHandler(program, other)
    return g.Send(program, other, rng.choice((0, 0, 50, 400)))


# ---------------------------------------------------------------- faults


def draw_faults(rng: random.Random, seconds: float, settings: p.Settings, focus: Focus) -> list[p.Fault]:
    kinds = draw_kinds(rng, settings) if focus.faults is None else list(focus.faults)
    if not kinds:
        return []
    count = int(seconds * rng.random() * FAULTS_PER_SECOND_MAX)
    aimed = rng.choice((0.0, 0.5, 0.9))
    faults = [draw_fault(rng, rng.choice(kinds), rng.random() * seconds, aimed, settings) for _ in range(count)]
    if focus.faults is None and rng.random() < (0.05 if settings.nodes == 1 else 0.3):
        faults.append(draw_lost_disk(rng, seconds * (0.3 + 0.7 * rng.random()), settings))
    return sorted(faults, key=lambda fault: fault.at)


def draw_kinds(rng: random.Random, settings: p.Settings) -> list[str]:
    possible = FAULT_KINDS if settings.nodes == 1 else FAULT_KINDS + NETWORK_FAULT_KINDS
    kinds = rng.sample(possible, rng.randrange(len(possible) + 1))
    if rng.random() < 0.5 and "crash" not in kinds:
        kinds.append("crash")
    return kinds


def draw_fault(rng: random.Random, kind: str, at: float, aimed: float, settings: p.Settings) -> p.Fault:
    """Draw a fault of the given kind. ``aimed`` is the probability that a crash waits for one of POINTS."""
    node = rng.randrange(settings.nodes)
    down = rng.choice((0.0, 0.05, 0.5, 2.0))
    match kind:
        case "crash" | "power":
            point = rng.choice(POINTS) if rng.random() < aimed else ""
            keep = rng.choice(("nothing", "everything", "prefix", "sectors"))
            return p.Crash(
                at,
                node,
                point,
                nth=rng.choice((1, 1, 2, 5, 20)),
                power=kind == "power",
                keep=keep,
                keep_names=rng.random() < 0.5,
                down_seconds=down,
            )
        case "stop":
            return p.Stop(at, node, down)
        case "pause":
            return p.Pause(at, node, rng.choice((0.01, 0.5, 2.0)))
        case "slow":
            return p.SlowDisk(at, node, rng.choice((0.1, 1.0)), rng.choice((0.02, 0.3)))
        case "error":
            call = rng.choice(("fdatasync", "pwritev", "create", "read", "rename", "sync_directory"))
            return p.DiskError(at, node, call, errno=errno.EIO, times=rng.choice((1, 1, 3)), down_seconds=down)
        case "full":
            return p.FullDisk(at, node, rng.choice((0.1, 1.0)))
        case "tables":
            return p.BrokenTables(at, node, rng.randrange(settings.partitions), down)
        case "clock":
            return p.ClockJump(at, node, rng.choice((-3_600_000, -500, 500, 3_600_000)))
        case "lost disk":
            return draw_lost_disk(rng, at, settings)
        case "endpoint":
            return p.EndpointDown(at, rng.choice((0.0, 0.1, 1.0)))
        case "bad network":
            shares = [rng.choice((0.0, 0.1, 0.5)) for _ in range(3)]
            return p.BadNetwork(at, rng.choice((0.5, 2.0)), *shares)
        case "isolate":
            return draw_cut(rng, at, [node], settings)
        case _:
            return draw_cut(rng, at, rng.sample(range(settings.nodes), settings.nodes // 2), settings)


def draw_lost_disk(rng: random.Random, at: float, settings: p.Settings) -> p.Fault:
    node = rng.randrange(settings.nodes)
    kind = rng.randrange(3) if settings.nodes > 1 else 0
    if kind == 0:
        return p.Rot(at, node, rng.random(), rng.randrange(1 << 16))
    if kind == 1:
        return p.Wipe(at, node, rng.choice((0.05, 1.0)))
    return p.Restore(at, node, at * rng.choice((0.1, 0.5, 0.9)), rng.choice((0.05, 1.0)))


def draw_cut(rng: random.Random, at: float, one_side: list[int], settings: p.Settings) -> p.Cut:
    """Draw a network partition between two sides, sometimes with a bridge node that reaches both."""
    other_side = [node for node in range(settings.nodes) if node not in one_side]
    if len(other_side) > 1 and rng.random() < 0.2:
        other_side.remove(rng.choice(other_side))
    sides = [tuple(sorted(one_side)), tuple(other_side)]
    rng.shuffle(sides)
    return p.Cut(
        at, rng.choice((0.2, 1.0, 3.0)), sides[0], sides[1], both=rng.random() < 0.6, noticed=rng.random() < 0.4
    )
