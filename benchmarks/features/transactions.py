"""Compares a transaction step with a plain step that makes the same write to PostgreSQL, and commits it.

Each call has ten steps, each of which is one UPDATE by default: the least work over which the step's own statements
can be spread. The two kinds take turns on an embedded node. CPU is that of the app, the node and the database.

    python benchmarks/features/transactions.py
    python benchmarks/features/transactions.py --statements 5 --json
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import psycopg
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker

from benchmarks.harness.loads import (
    run_load,
)
from benchmarks.harness.process_usage import children, cpu_seconds
from benchmarks.harness.work_directory import work_directory
from holdfast import Context, Embedded, Service, transaction_step, transactions
from holdfast_cluster.programs.bench.caller import FunctionCaller
from holdfast_cluster.programs.bench.load import InFlight
from tests.system.sources import postgres

TARGET_RATIO = 1.3
STEPS = 10
IN_FLIGHT = 16
TAKE = "UPDATE stock SET count = count - 1 WHERE item = {} RETURNING count"


def steps_for(engine: sa.Engine, statements: int) -> dict[str, Callable[[int], int]]:
    """Return the functions by library and kind. Both libraries take their connections from the engine's pool."""

    @contextmanager
    def connection() -> Iterator[Any]:
        with closing(engine.raw_connection()) as pooled:
            yield pooled.driver_connection

    def with_psycopg(db: Any, item: int) -> int:
        return min(int(db.execute(TAKE.format("%s"), [item]).fetchone()[0]) for _ in range(statements))

    def with_session(session: Any, item: int) -> int:
        return min(int(session.scalar(sa.text(TAKE.format(":item")), {"item": item})) for _ in range(statements))

    def plain(connect: Callable[[], Any], write: Callable[[Any, int], int]) -> Callable[[int], int]:
        def take(item: int) -> int:
            with connect() as db:
                left = write(db, item)
                db.commit()
                return left

        return take

    steps: dict[str, Callable[[int], int]] = {}
    libraries = (("psycopg", connection, with_psycopg), ("SQLAlchemy", sessionmaker(engine), with_session))
    for library, connect, write in libraries:
        steps[f"{library} plain"] = plain(connect, write)
        steps[f"{library} transaction"] = transaction_step(connect)(write)
    return steps


async def measure(url: str, folder: Path, rounds: int, calls: int, statements: int) -> list[dict[str, Any]]:
    engine = sa.create_engine(url.replace(":", "+psycopg:", 1), pool_size=IN_FLIGHT)
    steps, shop = steps_for(engine, statements), Service("shop")

    @shop.handler
    async def buy(ctx: Context, step: str, item: int) -> None:
        for _ in range(STEPS):
            await ctx.run(steps[step], item)

    with psycopg.connect(url, autocommit=True) as db:
        db.execute(transactions.schema("postgresql").encode())
        db.execute("CREATE TABLE stock (item int PRIMARY KEY, count int)")
        db.execute("INSERT INTO stock SELECT generate_series(0, %s::int), 0", [IN_FLIGHT * calls])

        def cpu() -> float:
            servers = [pid for (pid,) in db.execute("SELECT pid FROM pg_stat_activity")]
            return time.process_time() + sum(map(cpu_seconds, [*children(os.getpid()), *servers]))

        async with Embedded([shop], folder) as client:

            async def cost(step: str) -> tuple[float, float]:
                """Return the CPU and the elapsed time for one step, in milliseconds."""
                used, started = cpu(), time.perf_counter()
                async with FunctionCaller(lambda item: client.call(buy, step, item)) as caller:
                    await run_load(caller, InFlight(IN_FLIGHT), calls=IN_FLIGHT * calls)
                scale = 1e3 / (IN_FLIGHT * calls * STEPS)
                return (cpu() - used) * scale, (time.perf_counter() - started) * scale

            costs = [{step: await cost(step) for step in steps} for _ in range(1 + rounds)][1:]  # One warms up.
        engine.dispose()
        taken = db.execute("SELECT -sum(count) FROM stock").fetchall()[0][0]
    assert taken == (1 + rounds) * len(steps) * IN_FLIGHT * calls * STEPS * statements, "no write is lost or doubled"
    rows = []
    for library in ("psycopg", "SQLAlchemy"):
        for position, what in enumerate(("cpu", "elapsed")):
            plain, once = (
                statistics.median(each[f"{library} {kind}"][position] for each in costs)
                for kind in ("plain", "transaction")
            )
            rows.append({"library": library, "what": what, "plain_ms": plain, "transaction_ms": once})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="turns of each kind")
    parser.add_argument("--calls", type=int, default=5, help=f"calls in a turn, by each of {IN_FLIGHT} clients")
    parser.add_argument("--statements", type=int, default=1, help="statements in each step")
    parser.add_argument("--json", action="store_true", help="print one line of JSON for each row")
    options = parser.parse_args()
    with work_directory("transactions") as directory, postgres.running("fsync=on") as url:
        rows = asyncio.run(measure(url, directory / "node", options.rounds, options.calls, options.statements))
    for row in rows:
        ratio = row["transaction_ms"] / row["plain_ms"]
        figures = f"plain {row['plain_ms']:.3f} ms, transaction {row['transaction_ms']:.3f} ms"
        text = f"{row['library']:10} {row['what']:7} {figures}: {ratio:.2f} times (goal {TARGET_RATIO})"
        print(json.dumps({**row, "ratio": ratio}) if options.json else text)


if __name__ == "__main__":
    main()
