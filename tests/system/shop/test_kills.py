"""Customers buy from examples/shop while its app, its node and its PostgreSQL are killed with SIGKILL.

The app runs as in production. Customers repeat a request until it has a response, and the tables must then hold exactly
what the responses say. The first kill is aimed at a commit, so that plain steps fail in every run; the others fall
wherever the purchases happen to be.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from itertools import islice

import psycopg
import pytest

from benchmarks.harness.client import Answer, Client
from benchmarks.harness.processes import PORTS_PER_NODE, ROOT, Process
from tests.durations import short_and_long
from tests.system.harness.site import Site, create
from tests.system.shop.books import SCARCE, Books
from tests.system.sources import postgres
from tests.waiting import eventually

RUN_SECONDS_MAX = 3600
pytestmark = [pytest.mark.needs("postgresql"), pytest.mark.slow(25), pytest.mark.timeout(RUN_SECONDS_MAX)]

CUSTOMERS_AT_ONCE = 12
STALL_SECONDS_MAX = 240.0
"""How long the purchases between two kills may take, including a restart on a busy machine."""
GATE = """
CREATE FUNCTION wait_at_gate() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON orders INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait_at_gate();
SELECT pg_advisory_lock(1);
"""
"""Holds up the commit of each order until the connection that has run this is closed."""
AT_GATE = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"


@dataclass(frozen=True)
class Size:
    purchases: int
    kills: int


FULL_SIZE = Size(purchases=10_000, kills=50)


@pytest.fixture
def database() -> Iterator[str]:
    with postgres.running() as url:
        yield url


@pytest.fixture
def site(tmp_path) -> Iterator[Site]:
    with create(tmp_path, "--set", "services.retry_max_interval=3s") as site:
        yield site


@short_and_long("size", Size(purchases=150, kills=3), FULL_SIZE)
@pytest.mark.long
def test_stock_orders_and_money_are_exact(site: Site, database: str, size: Size, seed: int) -> None:
    assert differences_after_kills("examples.shop.app", site, database, size, seed) == {}


@pytest.mark.parametrize("size", [FULL_SIZE])
@pytest.mark.long
def test_with_plain_steps_they_are_not(site: Site, database: str, size: Size, seed: int) -> None:
    differences = differences_after_kills("tests.system.shop.plain_app", site, database, size, seed)
    missing_orders, orphan_orders = differences["orders"]
    assert orphan_orders
    assert not missing_orders


def differences_after_kills(module: str, site: Site, database: str, size: Size, seed: int) -> dict:
    port, node = site.port + PORTS_PER_NODE, f"127.0.0.1:{site.port + 1}"
    environment = {
        "DATABASE_URL": database.replace("postgresql:", "postgresql+psycopg:"),
        "HOLDFAST_CONNECT": node,
        "HOLDFAST_ADDRESS": node,
        "SHOP_PORT": str(port),
    }
    site.node.start()
    migrate(environment)
    books = Books(database, size.purchases, seed)
    books.open()
    site.wait_until_healthy()
    site.endpoints.append(
        app := Process("app", [sys.executable, "-m", module], site.directory / "app.log", environment)
    )
    app.start()

    client = Client([f"127.0.0.1:{port}"], time.monotonic() + RUN_SECONDS_MAX, STALL_SECONDS_MAX)
    customers = ThreadPoolExecutor(CUSTOMERS_AT_ONCE)
    requests: list[Future[Answer]] = []
    victims = [("app", "node", "database")[number % 3] for number in range(size.kills)]
    victims[1:] = random.Random(seed).sample(victims[1:], size.kills - 1)

    def start_round(number: int) -> list[Future[Answer]]:
        """Queue the share of the purchases that one kill interrupts."""
        first, end = len(requests), (number + 1) * size.purchases // size.kills
        for key, purchase in enumerate(books.purchases[first:end], first):
            requests.append(customers.submit(client.request, "POST", "/orders", purchase, idempotency_key=str(key)))
        return requests[first:]

    try:
        with psycopg.connect(database, autocommit=True) as gate:
            gate.execute(GATE)
            start_round(0)
            eventually(lambda: gate.execute(AT_GATE).fetchone(), "an order is being committed", STALL_SECONDS_MAX, app)
            app.kill()
        app.start()
        for number, victim in enumerate(victims[1:], 1):
            started = start_round(number)
            list(islice(as_completed(started, STALL_SECONDS_MAX), len(started) // 2))
            if victim == "database":
                postgres.kill_and_restart(database)
            else:
                kill_and_restart(app if victim == "app" else site.node)
        responses = [request.result(STALL_SECONDS_MAX) for request in requests]
    finally:
        client.give_up()
        app.kill()  # Its connections close, so no customer keeps waiting.
        customers.shutdown(cancel_futures=True)

    statuses = Counter(response.status for response in responses)
    differences = books.differences(responses)
    wrong_rows = {subject: len(surplus) for subject, (_, surplus) in differences.items()}
    print(f"kills: {dict(Counter(victims))}; statuses: {dict(statuses)}; wrong rows: {wrong_rows}")
    assert statuses.keys() == {201, *SCARCE}, "each kind of refusal must occur, so that each undo has run"
    return differences


def migrate(environment: dict[str, str]) -> None:
    """Run the migrations, after which autogenerate must find nothing to change."""
    program = (
        "from alembic import command, config; ini = config.Config('examples/shop/alembic.ini'); "
        "command.upgrade(ini, 'head'); command.check(ini)"
    )
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=os.environ | environment, check=True)


def kill_and_restart(process: Process) -> None:
    process.check_alive()
    process.kill()
    process.start()
