"""`holdfast outbox` with a real node, app and database: only committed rows start, once each and in order."""

from __future__ import annotations

import random
import sqlite3
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.processes import Process
from holdfast import ObjectContext, VirtualObject, outbox
from tests.system.harness.site import Site
from tests.system.sources import postgres
from tests.waiting import eventually

pytestmark = pytest.mark.slow

WRITERS = 4
ROWS = 250
"""Rows per writer. Each writer has its own key."""
SECONDS_MAX = 60.0

line = VirtualObject("line")


@line.handler
async def append(ctx: ObjectContext, item: int) -> None:
    """Mirrors the handler in tests/app.py."""


def connect(url: str) -> Any:
    if url.startswith("postgresql"):
        psycopg = pytest.importorskip("psycopg", reason="installed by make install")
        return psycopg.connect(url)
    return sqlite3.connect(url, timeout=30)


@pytest.fixture(params=["postgresql", "sqlite"])
def url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "postgresql":
        with postgres.running() as found:
            yield found
    else:
        with closing(sqlite3.connect(tmp_path / "shop.db")) as db:
            db.execute("PRAGMA journal_mode = WAL")
        yield str(tmp_path / "shop.db")


def outbox_process(site: Site, url: str, name: str = "outbox") -> Process:
    holdfast = str(Path(sys.executable).with_name("holdfast"))
    command = [holdfast, "outbox", url, "--address", f"127.0.0.1:{site.port + 1}"]
    return Process(name, command, site.directory / f"{name}.log")


def write(url: str, key: str) -> None:
    """Write the rows of one key. Some transactions are slow, so that others overtake them, and some roll back."""
    chance = random.Random(key)
    with closing(connect(url)) as db:
        item = 0
        while item < ROWS:
            end = min(item + chance.randrange(1, 8), ROWS)
            for each in range(item, end):
                outbox.send(db, append[key], each)
            if chance.random() < 0.05:
                time.sleep(chance.random() / 10)
            if chance.random() < 0.1:
                db.rollback()
            else:
                db.commit()
                item = end


@pytest.mark.sampled(2)
def test_committed_rows_arrive_once_and_in_order_when_processes_are_killed(url: str, running: Site) -> None:
    running.start_endpoint("tests.app")
    readers = [outbox_process(running, url, f"outbox-{number}") for number in range(2)]
    writers = [threading.Thread(target=write, args=(url, f"key-{number}")) for number in range(WRITERS)]
    client = running.client(SECONDS_MAX + 60)

    def items(key: str) -> list[int]:
        return client.request("POST", f"/line/{key}/items", None).json()

    def arrived(count: int) -> bool:
        return sum(len(items(f"key-{number}")) for number in range(WRITERS)) >= count

    try:
        for reader in readers:
            reader.start()
        eventually(
            lambda: " is read" in "".join(each.log.read_text() for each in readers), "the tables are there", SECONDS_MAX
        )
        with closing(connect(url)) as db:
            outbox.send_by_name(db, "line", "apend", 0, key="other")  # This misspelt row blocks only its own key.
            db.commit()
        for writer in writers:
            writer.start()
        for share, victim in enumerate((readers[0], running.node, readers[1]), 1):
            eventually(lambda share=share: arrived(share * ROWS * WRITERS // 5), "some more rows", SECONDS_MAX)
            victim.kill()
            victim.start()
            running.wait_until_healthy()
        for writer in writers:
            writer.join()
        eventually(lambda: arrived(ROWS * WRITERS), "all rows", SECONDS_MAX)
        assert [items(f"key-{number}") for number in range(WRITERS)] == [list(range(ROWS))] * WRITERS
        with closing(connect(url)) as db:
            left = "SELECT id FROM holdfast_outbox"
            eventually(lambda: db.execute(left).fetchall() == [] or db.rollback(), "the rows are gone")
    finally:
        for reader in readers:
            reader.kill()
            print(reader.log.read_text(errors="replace")[-4000:])


@pytest.mark.long
def test_reading_resumes_after_the_database_restarts(running: Site) -> None:
    running.start_endpoint("tests.app")
    client = running.client(SECONDS_MAX + 60)

    def items() -> list[int]:
        return client.request("POST", "/line/one/items", None).json()

    with postgres.running() as url:
        reader = outbox_process(running, url)
        try:
            reader.start()
            eventually(lambda: " is read" in reader.log.read_text(), "the tables are there", SECONDS_MAX)
            for first in range(0, 3 * ROWS, ROWS):
                with closing(connect(url)) as db:
                    for each in range(first, first + ROWS):
                        outbox.send(db, append["one"], each)
                    db.commit()
                eventually(lambda first=first: len(items()) > first, "some more rows", SECONDS_MAX)
                postgres.restart(url)
            eventually(lambda: len(items()) >= 3 * ROWS, "all rows", SECONDS_MAX)
            assert items() == list(range(3 * ROWS))
        finally:
            reader.kill()
            print(reader.log.read_text(errors="replace")[-4000:])
