"""On PostgreSQL, each library's CRUD helpers keep an exact ledger in loops, in sagas, under kills and under load."""

import psycopg
import pytest

from holdfast import transactions
from tests.durations import short_and_long
from tests.shared_nodes import shared
from tests.system.harness.site import create
from tests.system.sources import postgres
from tests.waiting import eventually

BOTH_FORMS = "orm", "sqlmodel", "core", "psycopg"
LIBRARIES = *BOTH_FORMS, *(f"async_{each}" for each in BOTH_FORMS), "flask", "asyncpg", "django"
KILL_POINTS = (
    "inside interest 3",  # A helper has committed, and the step has not. The loop then runs backwards.
    "after interest 4",  # The step has committed, and the node does not know.
    "after withdraw dear fee",
    "after refund dear fee",
)
TABLES = """
CREATE TABLE account (id integer PRIMARY KEY, balance integer); INSERT INTO account SELECT generate_series(0, 5), 100;
CREATE TABLE entry (id serial PRIMARY KEY, label text); INSERT INTO entry (label) VALUES ('opening');
CREATE UNIQUE INDEX ON entry (label) WHERE label = 'opening';  -- Only Holdfast keeps other entries from doubling.
"""

pytestmark = [pytest.mark.slow, pytest.mark.needs("postgresql"), pytest.mark.parametrize("library", LIBRARIES)]


@pytest.fixture(scope="module")
def url():
    with postgres.running("max_connections=200") as url:
        for library in LIBRARIES:
            column(url, "postgres", f"CREATE DATABASE {library}")
            column(url, library, TABLES + transactions.schema("postgresql"))
        yield url


def column(url, database, statement):
    with psycopg.connect(url, dbname=database, autocommit=True) as connection:
        cursor = connection.execute(statement)
        return cursor.description and [row[0] for row in cursor]


@pytest.fixture(scope="module")
def site(url, tmp_path_factory):
    with create(tmp_path_factory.mktemp("bank")) as site:
        site.start_node()
        (site.directory / "kill_at").write_text(KILL_POINTS[0])
        site.start_endpoint("tests.system.crud.app", BANK_URL=url, BANK_FOLDER=str(site.directory))
        yield shared(site, site.address)


@pytest.fixture(scope="module")
def months(site):
    """Start each bank's month, kill the app at each point, and return the invocations' ids."""
    [app], ids = site.endpoints, {library: site.send(f"/{library}/month") for library in LIBRARIES}
    for point, following in zip(KILL_POINTS, [*KILL_POINTS[1:], "never"], strict=True):
        for library in LIBRARIES:
            eventually((site.directory / f"{library} {point}").exists, f"{library} is {point}", 90, app)
        app.kill()
        (site.directory / "kill_at").write_text(following)
        app.start()
    return ids


@pytest.mark.sampled(3)
def test_a_loop_and_two_sagas_book_exactly_once_through_kills(url, site, months, library):
    assert site.result(months[library]) == [[101, 102, 103, 104, 105], "overdrawn", 82]
    assert column(url, library, "SELECT label FROM entry WHERE label !~ 'deposit' ORDER BY id") == [
        "opening",
        *(f"interest {number}" for number in (1, 2, 5, 4, 3)),
        *("withdraw dear fee", "refund dear fee", "withdraw cheap fee", "withdraw cheap price"),
    ]
    assert column(url, library, "SELECT balance FROM account WHERE id > 0 ORDER BY id") == [91, 82, 103, 104, 105]


@short_and_long("count", 8, 100)
@pytest.mark.sampled(3)
def test_concurrent_serializable_deposits_are_all_kept(url, site, library, count):
    column(url, library, "UPDATE account SET balance = 0 WHERE id = 0; DELETE FROM entry WHERE label ~ 'deposit'")
    sent = site.send(f"/{library}/deposit", count)
    entries = "SELECT label FROM entry WHERE label ~ 'deposit'"
    with psycopg.connect(url, dbname=library, autocommit=True) as connection:
        eventually(lambda: connection.execute(entries).rowcount >= count, "all have committed", 240)
    assert sorted(site.result(sent)) == list(range(1, count + 1))
    assert column(url, library, "SELECT balance FROM account WHERE id = 0") == [count]
    assert len(column(url, library, entries)) == count
