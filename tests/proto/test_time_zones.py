"""Time zones come from the newer of the system's database and the package's."""

from __future__ import annotations

import zoneinfo
from datetime import datetime, timedelta
from importlib.resources import files

import pytest

from holdfast_proto.notation import time_zones
from holdfast_proto.notation.time_zones import UnknownTimeZone, load_time_zone


@pytest.fixture
def system(tmp_path, monkeypatch):
    """A system database in which Berlin has the rules of Tokyo, and which has a zone that the package lacks."""
    (tmp_path / "Europe").mkdir()
    for name in ("Europe/Berlin", "localtime"):
        (tmp_path / name).write_bytes((files("tzdata") / "zoneinfo/Asia/Tokyo").read_bytes())
    monkeypatch.setattr(zoneinfo, "TZPATH", (str(tmp_path),))
    forget()
    yield tmp_path
    forget()


def forget() -> None:
    load_time_zone.cache_clear()
    time_zones._databases.cache_clear()


def hours_ahead(name: str) -> float:
    return load_time_zone(name).utcoffset(datetime(2026, 1, 15)) / timedelta(hours=1)


@pytest.mark.parametrize(
    ("file", "text", "hours"),
    [
        ("tzdata.zi", "# version 2019c\n", 1),
        ("tzdata.zi", "# version 2999a-dirty\n", 9),
        ("+VERSION", "2999a\n", 9),
        ("tzdata.zi", "# version unknown\n", 1),
    ],
)
def test_the_newer_database_decides(system, file: str, text: str, hours: int) -> None:
    (system / file).write_text(text)
    assert hours_ahead("Europe/Berlin") == hours


@pytest.mark.parametrize("version", ["2019c", "2999a"])
def test_a_zone_that_only_one_database_has_is_found(system, version: str) -> None:
    (system / "+VERSION").write_text(version)
    assert (hours_ahead("localtime"), hours_ahead("Asia/Kolkata")) == (9, 5.5)


@pytest.mark.parametrize(
    "name", ["", "Europe", "Europe/", "../zoneinfo/UTC", "/UTC", "tzdata.zi", "leapseconds", "a\0"]
)
def test_other_files_are_not_zones(name: str) -> None:
    with pytest.raises(UnknownTimeZone):
        load_time_zone(name)


def test_an_overlong_name_is_not_compared_with_every_zone(monkeypatch):
    monkeypatch.delattr(zoneinfo, "available_timezones")
    with pytest.raises(UnknownTimeZone, match="there is no time zone"):
        time_zones.canonical_time_zone("a" * 1_000)
