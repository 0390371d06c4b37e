"""Non-deterministic handlers get a warning with file and line, and deterministic ones get none."""

from __future__ import annotations

import asyncio
import random
import subprocess
import time
import uuid
import warnings
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from inspect import unwrap
from pathlib import Path
from typing import Any

import pytest

from holdfast import Context, ReplayWarning, Service
from holdfast.__main__ import find_services
from holdfast.discovery import check_services
from tests.repository.sources import ROOT

FOLDER = Path("made")


def token() -> str:
    return str(uuid.uuid4())


def by_way_of(name: str) -> str:
    return name + token()


def wrong(ctx: Context) -> None:
    started = datetime.now(UTC)
    if random.random() < 0.5:
        time.sleep(1)
    Path("x").write_text("x")
    with open("log", "a") as file:
        file.write(f"{started}")
    subprocess.run(["true"], check=False)
    ctx.run(print, by_way_of("x")).result()
    (FOLDER / "x").read_text()
    FOLDER.joinpath("not seen: what a method gives").read_text()


async def unsorted(ctx: Context, tags: set[str], lines: list[str]) -> None:
    for tag in tags:
        await ctx.run(print, tag)
    skus = {line.upper() for line in lines} - {"none"}
    await asyncio.gather(*(ctx.run(print, sku) for sku in skus))
    ctx.log.info("%s %s", hash("x"), [await ctx.run(str, each) for each in set(lines)])


async def sorted_first(ctx: Context, tags: set[str], numbers: set[int]) -> int:
    for tag in sorted(tags):
        await ctx.run(print, tag)
    for number in numbers | {1, 2}:
        await ctx.run(print, number)
    tags = await ctx.run(set, tags)
    known = list(tags)
    return sum(len(tag) for tag in {"a", "b"}) + len([await ctx.run(str, each) for each in known])


async def right(ctx: Context) -> None:
    await ctx.run(token)
    await ctx.run(lambda: time.time())
    await ctx.run(open, "log")

    def later() -> float:
        return random.random()

    await ctx.run(later)
    time = ctx.now()
    ctx.log.info("%s %s %s", time.time(), ctx.random.random(), ctx.uuid())


@asynccontextmanager
async def around() -> AsyncGenerator[None]:
    yield


@around()  # The wrapper is in another module, with other globals.
async def decorated(ctx: Context) -> float:
    return time.time()


def warned(handler: Callable[..., Any]) -> list[tuple[int, str]]:
    service = Service("checked")
    service.handler(handler)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        check_services([service])
        check_services([service])  # must not warn again
    assert all(item.filename == __file__ and item.category is ReplayWarning for item in caught)
    return [(item.lineno, str(item.message)) for item in caught]


def test_clock_randomness_and_io_are_reported_with_their_lines() -> None:
    first = wrong.__code__.co_firstlineno
    found = [(line - first, text.partition("()")[0]) for line, text in warned(wrong)]
    in_token = token.__code__.co_firstlineno + 1 - first
    assert sorted(found) == sorted(
        [
            (1, "datetime.now"),
            (2, "random.random"),
            (3, "time.sleep"),
            (4, "Path('x').write_text"),
            (5, "open"),
            (7, "subprocess.run"),
            (9, "(FOLDER / 'x').read_text"),
            (in_token, "uuid.uuid4"),
        ]
    )


def test_decorated_handlers_are_scanned() -> None:
    [(line, text)] = warned(decorated)
    assert (line, text.partition("()")[0]) == (unwrap(decorated).__code__.co_firstlineno + 2, "time.time")


def test_loops_over_sets_are_reported_when_order_matters() -> None:
    """The order differs after a restart, so the journal would no longer match."""
    first = unsorted.__code__.co_firstlineno
    found = [(line - first, text.partition(" in handler")[0]) for line, text in warned(unsorted)]
    assert sorted(found) == [(1, "tags"), (4, "skus"), (5, "hash()"), (5, "set(lines)")]


def test_steps_and_context_calls_cause_no_warning() -> None:
    assert warned(right) == []
    assert warned(sorted_first) == []


@pytest.mark.parametrize("app", sorted(ROOT.glob("examples/*/app.py")), ids=lambda app: app.parent.name)
def test_examples_cause_no_warning(app: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    services = find_services(f"examples.{app.parent.name}.app:services")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        check_services(services)
