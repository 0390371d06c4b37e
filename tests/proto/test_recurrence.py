"""The due times of schedules, compared with a model that checks every minute."""

from __future__ import annotations

import random
from datetime import datetime, timedelta
from itertools import islice, pairwise
from zoneinfo import ZoneInfo

import pytest

from holdfast_proto.notation.recurrence import (
    BadRecurrence,
    Recurrence,
    cron_time_zone,
    misleading,
    parse_recurrence,
    read_recurrence,
)

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
BERLIN = "Europe/Berlin"
CHANGES = [  # Each zone's clocks change within a few days of the date.
    (BERLIN, datetime(2026, 3, 28)),
    (BERLIN, datetime(2026, 10, 24)),
    ("America/New_York", datetime(2026, 3, 7)),
    ("America/New_York", datetime(2026, 10, 31)),
    ("Australia/Lord_Howe", datetime(2026, 4, 4)),  # by half an hour
    ("Australia/Lord_Howe", datetime(2026, 10, 3)),
    ("Africa/Cairo", datetime(2026, 4, 23)),  # at midnight
    ("Africa/Cairo", datetime(2026, 10, 29)),
]


def ms(moment: datetime, zone: str = "UTC") -> int:
    return round(moment.replace(tzinfo=ZoneInfo(zone)).timestamp() * 1000)


def drawn_field(rng: random.Random, low: int, high: int) -> tuple[str, set[int]]:
    everything = set(range(low, 60))
    match rng.randrange(5):
        case 0 | 1:
            return "*", everything
        case 2:
            step = rng.randrange(2, 20)
            return f"*/{step}", set(range(low, high + 1, step))
        case 3:
            first = rng.randint(low, high)
            last = rng.randint(first, high)
            return f"{first}-{last}", set(range(first, last + 1))
        case _:
            some = {rng.randint(low, high) for _ in range(rng.randrange(1, 4))}
            return ",".join(map(str, some)), some


@pytest.mark.parametrize("seed", range(25))
@pytest.mark.slow
def test_a_cron_line_is_due_in_the_minutes_that_it_names(seed: int) -> None:
    print(f"seed {seed}")
    rng = random.Random(seed)
    fields = [drawn_field(rng, *limits) for limits in ((0, 59), (0, 23), (1, 28), (1, 12), (0, 6))]
    line = " ".join(text for text, _ in fields)
    minutes, hours, days, months, weekdays = (allowed for _, allowed in fields)
    either = not (fields[2][0].startswith("*") or fields[4][0].startswith("*"))
    begin = datetime(2026, rng.randint(1, 12), rng.randint(1, 28))

    def is_due(moment: datetime) -> bool:
        of_month, of_week = moment.day in days, moment.isoweekday() % 7 in weekdays
        is_day = (of_month or of_week) if either else (of_month and of_week)
        return moment.minute in minutes and moment.hour in hours and moment.month in months and is_day

    first, count = ms(begin), 15 * 24 * 60
    expected = [first + number * MINUTE for number in range(1, count + 1) if is_due(begin + timedelta(minutes=number))]
    when = parse_recurrence(line, 0)
    assert list(when.between(first, first + count * MINUTE)) == expected, line
    assert when.latest(first, first + count * MINUTE) == (expected[-1] if expected else None)


@pytest.mark.parametrize(("zone", "begin"), CHANGES)
def test_daily_schedule_runs_once_on_days_when_clocks_change(zone: str, begin: datetime) -> None:
    for minute in range(0, 24 * 60, 10):
        when = read_recurrence(f"{minute % 60} {minute // 60} * * *", 0, zone)
        due = list(when.between(ms(begin, zone) - 1, ms(begin + timedelta(days=4), zone) - 1))
        days = [datetime.fromtimestamp(at / 1000, ZoneInfo(zone)).date() for at in due]
        assert days == [(begin + timedelta(days=number)).date() for number in range(4)], (minute, due)
        assert when.latest(ms(begin, zone) - 1, due[-1]) == due[-1]


@pytest.mark.parametrize(("zone", "begin"), CHANGES)
def test_half_hourly_schedule_follows_elapsed_time_when_clocks_change(zone: str, begin: datetime) -> None:
    due = list(read_recurrence("*/30 * * * *", 0, zone).between(ms(begin, zone), ms(begin + timedelta(days=3), zone)))
    assert {after - before for before, after in pairwise(due)} == {30 * MINUTE}


def test_next_due_time_does_not_depend_on_the_starting_point() -> None:
    """The next time is computed after each run, possibly by another leader and slightly late."""
    when = read_recurrence("30 2 * * *", 0, BERLIN)
    for begin in (datetime(2026, 3, 28), datetime(2026, 10, 24)):
        first = ms(begin, BERLIN)
        due = list(when.between(first, first + 3 * DAY))
        for at in range(first, first + 2 * DAY, 7 * MINUTE):
            assert when.after(at) == next(each for each in due if each > at), at


def test_intervals_keep_their_phase() -> None:
    hourly = read_recurrence("", HOUR)
    assert list(islice(hourly.between(5 * HOUR + 1, DAY), 2)) == [6 * HOUR, 7 * HOUR]
    from_noon = Recurrence(every_ms=7 * HOUR, start_ms=12 * HOUR, end_ms=30 * HOUR)
    assert list(from_noon.between(0, 10 * DAY)) == [12 * HOUR, 19 * HOUR, 26 * HOUR]
    assert from_noon.latest(0, 10 * DAY) == 26 * HOUR
    assert from_noon.latest(0, 11 * HOUR) is None
    assert from_noon.after(26 * HOUR) is None


def test_latest_due_time_is_found_without_enumerating_all() -> None:
    when = read_recurrence("* * * * *", 0, BERLIN)
    now = ms(datetime(2026, 12, 20, 10, 0, 30))
    assert when.latest(0, now) == now - 30_000
    assert read_recurrence("0 0 29 2 *", 0).latest(0, now) == ms(datetime(2024, 2, 29))


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("  0  7 *\t* 1-5 ", "0 7 * * 1-5"),
        ("0 7 * * mon–fri", "0 7 * * MON-FRI"),  # An en dash, as word processors insert it.
        ("'0 7 * * Monday'", "0 7 * * MON"),
        ("0 7 ? june sun", "0 7 * JUN SUN"),
        ("0 7 * * fri-sun", "0 7 * * FRI-7"),
        ("@daily", "0 0 * * *"),
        ("@Hourly", "0 * * * *"),
        ("daily", "0 0 * * *"),
        ("\ufeff0 7 * * mon, wed , 5 - 6\r\n", "0 7 * * MON,WED,5-6"),
    ],
)
def test_cron_lines_are_taken_as_people_write_them(written: str, meant: str) -> None:
    assert read_recurrence(written, 0).cron == meant


def test_a_line_may_name_its_time_zone_and_be_an_interval() -> None:
    assert read_recurrence("CRON_TZ=Asia/Tokyo 0 7 * * *", 0).time_zone == "Asia/Tokyo"
    assert read_recurrence("@every 5m", 0).every_ms == 5 * MINUTE
    assert read_recurrence("Every 5 min", 0).every_ms == 5 * MINUTE
    assert read_recurrence("0 7 * * *", 0, "europe/berlin").time_zone == BERLIN


@pytest.mark.parametrize(
    ("line", "every_ms", "zone", "expected"),
    [
        ("0 0 7 * * *", 0, "", "has 6 fields, five are needed: minute, hour"),
        ("0 7 * *", 0, "", "has 4 fields"),
        ("60 7 * * *", 0, "", "the minute of the cron line '60 7 * * *' must be 0 to 59; got '60'"),
        ("0 7 * * MONKEY", 0, "", "day of the week"),
        ("*/90 * * * *", 0, "", "every 90 min instead"),
        ("0 0 30 2 *", 0, "", "never due"),
        ("@reboot", 0, "", "@yearly"),
        ("0 7 * * *", 0, "Berlin", "there is no time zone 'Berlin'; did you mean Europe/Berlin?"),
        ("0 7 * * *", 0, "Europe/Berln", "did you mean Europe/Berlin?"),
        ("0 7 * * *", 0, "New_Yrk", "did you mean America/New_York?"),
        ("0 7 * * *", 0, "CEST", "named after a place"),
        ("0 7 * * *", 0, "GMT+2", "there is no time zone 'GMT+2'; zones are named after a place"),
        ("0 7 * * *", 0, "../../etc/passwd", "there is no time zone"),
        ("CRON_TZ=Asia/Tokyo 0 7 * * *", 0, BERLIN, "names the time zone Asia/Tokyo"),
        ("0 7 * * *", HOUR, "", "not both"),
        ("", 0, "", "needs a cron line"),
        ("", 10, "", "shortest is one second"),
        ("0 7 " + "*" * 200, 0, "", "the limit is 200"),
    ],
)
def test_invalid_recurrence_is_refused_with_the_cause(line: str, every_ms: int, zone: str, expected: str) -> None:
    with pytest.raises(BadRecurrence) as refused:
        read_recurrence(line, every_ms, zone)
    assert expected in str(refused.value)


def test_recurrence_that_ends_before_its_first_run_is_refused() -> None:
    with pytest.raises(BadRecurrence, match="never due before the end"):
        read_recurrence("0 0 1 1 *", 0, end_ms=ms(datetime(1970, 1, 1)) + HOUR)


@pytest.mark.parametrize("days", ["SUN-SUN", "0-0", "sun-0", "0-Sunday", "7-7", "7-SUN"])
def test_a_range_from_sunday_to_sunday_is_sunday(days: str) -> None:
    when = read_recurrence(f"0 0 * * {days}", 0)
    assert read_recurrence(when.cron, 0) == when, "the node reads what the SDK has normalized"
    due = when.between(ms(datetime(2026, 6, 1)), ms(datetime(2026, 6, 15)))
    assert list(due) == [ms(datetime(2026, 6, 7)), ms(datetime(2026, 6, 14))]


@pytest.mark.parametrize(
    ("line", "zone", "expected"),
    [
        ("0 0 */45 * *", "", "every 45 d"),
        ("0 0 */30 * *", "", "every 30 d"),
        ("0 0 1-31/45 * *", "", "every 45 d"),
        ("0 0 5,1/45 * *", "", "every 45 d"),
        ("*/45 * * * *", "", "every 45 min"),
        ("0 */36 * * *", "", "every 36 h"),
        ("0 0 * * */14", "", "every 14 d"),
        ("0 0 * * MON/2", "", "every 14 d"),
        ("0 0 1 */18 *", "", "list the months"),
        ("0 9-17/12 * * *", "", "longer than its range"),
        ("0 0 * * MON-FRI/5", "", "longer than its range"),
        ("0 0 L/2 * *", "", "does not count anything"),
        ("0 0 8-14 * TUE", "", "TUE#2"),
        ("0 0 * * SUN-7", "", "write SUN for Sundays"),
        ("@every 1d", BERLIN, "cannot follow the time zone Europe/Berlin"),
        ("CRON_TZ=Asia/Tokyo @every 1d", "", "cannot follow the time zone Asia/Tokyo"),
        ("@daily", "EST", "America/New_York"),
        ("TZ=cet @daily", "", "abbreviation"),
        ("@daily", "Etc/GMT+5", "is UTC-5"),
        ("@daily", "Factory", "depends on the machine"),
    ],
)
def test_misleading_input_is_refused_but_can_still_be_evaluated(line: str, zone: str, expected: str) -> None:
    with pytest.raises(BadRecurrence) as refused:
        read_recurrence(line, 0, zone)
    assert expected in str(refused.value)
    assert parse_recurrence(line, 0, zone).after(ms(datetime(2026, 6, 1))) is not None


@pytest.mark.parametrize("zone", ["localtime", "posixrules", "right/Europe/Berlin"])
def test_a_zone_that_depends_on_the_machine_is_refused(zone: str) -> None:
    with pytest.raises(BadRecurrence, match=zone):
        read_recurrence("@daily", 0, zone)


@pytest.mark.parametrize(
    "line",
    [
        "*/7 */5 */2 */5 *",
        "*/60 */24 1 */12 */7",
        "5/30 0-23/12 */15 JAN-JUL/6 *",
        "10-50/40 0 * * MON-FRI/2",
        "0 0 1,15 * MON",
    ],
)
def test_ordinary_steps_are_accepted(line: str) -> None:
    for zone in ("UTC", "GMT", "US/Eastern", "EST5EDT", "Japan"):
        assert read_recurrence(line, 0, zone).cron == line


@pytest.mark.parametrize("seed", range(5))
def test_any_line_is_read_or_refused_and_is_read_the_same_again(seed: int) -> None:
    rng = random.Random(seed)
    values = ["*", "0", "1", "7", "12", "45", "L", "LW", "SUN", "MON", "JAN", "5L", "?"]
    for _ in range(300):
        fields = ["0", "0", "*", "*", "*"]
        term = "".join(rng.choice(values) + rng.choice("-//,#") for _ in range(rng.randint(1, 3)))
        fields[rng.randrange(5)] = term[:-1]
        try:
            when = parse_recurrence(" ".join(fields), 0)
        except BadRecurrence:
            continue
        assert parse_recurrence(when.cron, 0) == when, (seed, fields)
        assert misleading(when) is None or when.cron in misleading(when), (seed, fields)


def test_an_overlong_line_is_refused_before_its_time_zone_is_looked_for():
    with pytest.raises(BadRecurrence, match="the limit is 200"):
        cron_time_zone("1," * 200 + "1 * * * *")
