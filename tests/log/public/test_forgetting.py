"""Which producers a log forgets, and that every replica forgets the same ones."""

from __future__ import annotations

import pytest

from holdfast_log.public import producers as producers_module
from holdfast_log.public.entry_format import EntryType
from holdfast_log.public.producers import STEP_MS_MAX, TEMPORARY_MS
from holdfast_log.types import EntryKind, LogError
from tests.log.public.world import World


def fail(error: LogError) -> None:
    raise error


def append(world: World, *producers: bytes, replica: int = 0) -> None:
    log = world.logs[replica]
    for producer in producers:
        log.append(producer, log.next_sequence(producer) or 0, [producer], lambda _: None, fail)
        world.commit()


def pass_time(world: World, milliseconds: int) -> None:
    for _ in range(milliseconds // STEP_MS_MAX):
        world.time_ms += STEP_MS_MAX
        append(world, b"~busy")


def test_only_temporary_producers_are_forgotten_and_only_by_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producers_module, "PRODUCERS_MAX", 2)
    world = World()
    log = world.lead()
    append(world, b"~busy", b"export", b"~idle", b"other")
    pass_time(world, TEMPORARY_MS)
    assert len(log.state.producers) == 4
    pass_time(world, STEP_MS_MAX)
    assert [log.next_sequence(name) for name in (b"export", b"~idle", b"~busy")] == [1, None, 62]


def test_an_outage_or_a_wrong_clock_forgets_no_producer() -> None:
    world = World()
    log = world.lead()
    append(world, b"~retrying")
    world.time_ms += 100 * TEMPORARY_MS
    append(world, b"~other")
    assert log.next_sequence(b"~retrying") == 1


def test_a_replica_that_starts_from_a_trim_has_the_same_producers() -> None:
    world = World(replicas=2)
    log, world.is_upgraded = world.lead(), False
    append(world, b"before", b"~before")
    world.is_upgraded = True
    append(world, b"export")
    pass_time(world, TEMPORARY_MS // 2)
    append(world, b"~idle")
    log.trim(log.state.next_offset, lambda: None, fail)
    world.commit()
    world.groups[1].deliver()
    restarted = world.restart(1)
    pass_time(world, TEMPORARY_MS)
    world.groups[1].deliver()
    assert restarted.state.producers.encode() == log.state.producers.encode()
    assert [restarted.next_sequence(name) for name in (b"before", b"~before", b"~idle")] == [1, None, 1]


def test_entries_are_dated_from_the_end_of_the_upgrade_on_whichever_node_leads() -> None:
    world = World(replicas=2)
    world.lead()
    for world.is_upgraded in (False, True):
        append(world, b"export")
    world.is_upgraded = False  # The next leader has not heard of it.
    world.lead(1)
    append(world, b"export", replica=1)
    kinds = [entry.payload[0] for entry in world.entries if entry.kind is EntryKind.NORMAL]
    assert kinds == [EntryType.RECORDS, EntryType.DATED_RECORDS, EntryType.DATED_RECORDS]
