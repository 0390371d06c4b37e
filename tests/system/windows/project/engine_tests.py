"""A user's tests, which Windows' pytest runs."""

import os
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest
from shop import buy, export, mirror, shop, shout

from holdfast import Blob, Context, Service, transactions
from holdfast.testing import eager
from holdfast_proto.network.token_file import TokenFile

pytest_plugins = ["holdfast.testing.pytest_plugin"]


def test_a_delayed_task(holdfast_sync_engine):
    engine = holdfast_sync_engine([shop])
    job = export.options(delay="1h").send(7)
    engine.advance("1h")
    assert job.result() == "exports/7.csv"


def test_an_eager_task():
    with eager():
        assert export.send(7).result() == "exports/7.csv"


@pytest.mark.asyncio
async def test_a_handler_in_a_thread(holdfast_engine):
    assert await holdfast_engine([shop]).call(shout, "tea") == "TEA"


@pytest.mark.asyncio
async def test_a_transaction_commits_once_in_spite_of_crashes(holdfast_engine, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with closing(sqlite3.connect("shop.db")) as db:
        db.executescript(f"{transactions.schema('sqlite')}; CREATE TABLE stock (count); INSERT INTO stock VALUES (9)")
    engine = holdfast_engine([shop], crash_rate=0.5)
    assert [await engine.call(buy) for _ in range(3)] == [8, 7, 6]


def test_a_schedule_follows_summer_time(holdfast_sync_engine):
    reports = Service("reports")

    @reports.handler
    async def daily(ctx: Context) -> str:
        return ctx.headers["holdfast-due"]

    reports.schedule(daily, "0 7 * * *", time_zone="Europe/Berlin")
    engine = holdfast_sync_engine([reports], start=datetime(2026, 3, 28, tzinfo=UTC))
    for due in ("2026-03-28T06:00:00Z", "2026-03-29T05:00:00Z"):
        engine.advance("1d")
        assert [engine.attach(run.id, str) for run in engine.invocations(service=reports)] == [due]


@pytest.mark.parametrize("spelling", [None, str, Path.as_posix, Path.as_uri])
def test_blobs_in_memory_and_in_a_folder(spelling, holdfast_sync_engine, tmp_path, monkeypatch):
    if spelling is not None:
        monkeypatch.setenv("HOLDFAST_BLOBS", spelling(tmp_path))
    engine = holdfast_sync_engine([shop])
    assert engine.call(mirror, Blob.put(b"a\r\n\x1ab", name="in/a.bin")).read() == b"b\x1a\n\ra"
    assert (tmp_path / "mirrored/in/a.bin").exists() is (spelling is not None)


@pytest.mark.parametrize("name", ["{outside}", "a.txt:stream", "NUL", "logs/con.txt", "a.", "a?"])
def test_a_name_reaches_nothing_but_its_own_file_in_the_folder(name, tmp_path, monkeypatch):
    (store := tmp_path / "store").mkdir()
    (outside := tmp_path / "outside").write_text("private")
    monkeypatch.setenv("HOLDFAST_BLOBS", str(store))
    name = name.format(outside=outside.as_posix())
    for use in (Blob(name).read, lambda: Blob.put(b"new", name=name, overwrite=True)):
        with pytest.raises(OSError, match="on Windows"):
            use()
    assert (outside.read_text(), list(store.iterdir())) == ("private", [])


def test_a_local_copy_stays_in_its_folder(holdfast_sync_engine):
    holdfast_sync_engine([shop])
    with Blob.put(b"noon", name="Z:12.txt").path() as copy:
        assert (copy.name, copy.read_bytes()) == ("Z_12.txt", b"noon")
        assert copy.parent.name.startswith("holdfast-blob-")


def test_a_token_that_is_overwritten_in_place_is_read_again(tmp_path):
    (path := tmp_path / "token").write_text("old")
    os.utime(path, (1_000_000, 1_000_000))
    file = TokenFile(str(path))
    path.write_text("new")
    assert file.token() == "new"
