"""The background process of a site, or with ``web NAME`` one of its web processes. It runs in a test's directory."""

import json
import os
import sqlite3
import sys
import time
from pathlib import Path

from holdfast import Blob, Context, RetryPolicy, Service, SyncClient, outbox, serve, transaction_step

RELEASE = "first"
ORDERS_MAX = 2_000
shop = Service("shop")


def connect() -> sqlite3.Connection:
    return sqlite3.connect("site.db", timeout=60)


@transaction_step(connect)
def book(db: sqlite3.Connection, entry: str) -> None:
    db.execute("INSERT INTO ledger VALUES (?)", [entry])


@shop.handler
async def order(ctx: Context, name: str) -> str:
    await ctx.run(book, name)
    return RELEASE


@shop.handler
async def approve(ctx: Context) -> str:
    await ctx.run(book, "asked")
    await ctx.signal("approval", str)
    return RELEASE


@shop.handler(retry=RetryPolicy(max_attempts=1))
async def broken(ctx: Context) -> None:
    assert RELEASE != "first"


@shop.handler
async def sign(ctx: Context) -> str:
    ctx.use_scratch()
    draft = await ctx.run(lambda: Blob.put(b"contract"))
    await ctx.run(book, "drafted")
    await ctx.signal("approval", str)
    return (await ctx.run(draft.read)).decode()


def hang_once() -> int:
    if not Path("hung").exists():
        Path("hung").write_text(str(os.getpid()))
        time.sleep(600)
    return os.getpid()


@shop.handler
async def hang(ctx: Context) -> int:
    return await ctx.step(timeout=1)(hang_once)


def wait_for_file() -> None:
    Path("waiting").touch(exist_ok=False)
    while not Path("go").exists():
        time.sleep(0.05)


@shop.handler
async def slow(ctx: Context) -> None:
    await ctx.run(wait_for_file)


def send_orders(web: str) -> None:
    db = connect()
    with SyncClient("unix:data/sockets/node.sock") as client:
        for number in range(ORDERS_MAX):
            if Path("enough").exists():
                return
            name = f"{web} {number}"
            if web == "client":
                client.send(order, name)
            with db:
                db.execute("INSERT INTO orders VALUES (?)", [name])
                if web == "outbox":
                    outbox.send(db, order, name)
            time.sleep(0.1)


if __name__ == "__main__":
    if sys.argv[1] == "web":
        send_orders(sys.argv[2])
    else:
        serve([shop], **{"data_dir": "data", "outbox": "site.db", **json.loads(sys.argv[1])})
