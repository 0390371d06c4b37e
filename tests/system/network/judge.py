"""Judges a ledger by docs/handlers/steps.md#when-a-node-or-the-network-fails, and by the limit of its steps.

The scenarios produce only one of the causes that the manual lists for a rerun: a worker that can't reconnect in time.
They note ``cut off`` for a worker while they drop all its packets to a majority of the nodes. A narrow or lossy link,
a slow name server and the faults of nodes excuse nothing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from tests.system.effects.ledger import Event

LIMITED = "limited"
"""The names of the steps under the limit start with this."""
PERMITS = 1
RECONNECT_SECONDS_MIN = 1.0
"""A worker always has this long to reconnect, so a shorter outage excuses nothing."""
RECONNECT_SECONDS_MAX = 20.0
"""No node waits longer for a worker, so an outage excuses no rerun that begins later than this after its end."""


def violations(events: list[Event]) -> list[str]:
    """Return a line for each broken rule. It starts with the rule, which a colon ends."""
    outages = [each for each in events if each.what == "cut off" and each.until - each.at > RECONNECT_SECONDS_MIN]
    found, replaced = [], set()
    for earlier, later in reruns(events):
        if any(_explains(outage, earlier, later) for outage in outages):
            replaced.add(_execution(earlier))
        else:
            found.append(f"a step began again although its worker was in reach: {later.step}")
    # The manual lets a lost worker exceed a limit with a step that was started again elsewhere.
    counted = [each for each in events if each.step.startswith(LIMITED) and _execution(each) not in replaced]
    return found + [f"a step began while the limit was used up: {step}" for step in _beyond_limit(counted)]


def reruns(events: list[Event]) -> list[tuple[Event, Event]]:
    """Return each pair of consecutive beginnings of one step."""
    begins = defaultdict(list)
    for event in events:
        if event.what == "began":
            begins[event.step].append(event)
    return [pair for own in begins.values() for pair in pairwise(own)]


def _explains(outage: Event, earlier: Event, later: Event) -> bool:
    is_affected = outage.pid == earlier.pid and earlier.at <= outage.until
    return is_affected and outage.at + RECONNECT_SECONDS_MIN <= later.at <= outage.until + RECONNECT_SECONDS_MAX


def _beyond_limit(events: list[Event]) -> Iterator[str]:
    running = 0
    for event in events:
        running += 1 if event.what == "began" else -1
        if event.what == "began" and running > PERMITS:
            yield event.step


def _execution(event: Event) -> tuple[int, int]:
    return event.pid, event.execution
