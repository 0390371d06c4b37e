"""An app that runs on Windows, as a worker and in the test engine."""

import sqlite3
import time
from pathlib import Path

from holdfast import Blob, Context, ObjectContext, Service, VirtualObject, serve, transaction_step

shop, notes = Service("shop"), VirtualObject("notes")


@shop.handler
def shout(ctx: Context, text: str) -> str:
    return ctx.run(str.upper, text).result()


@shop.task
def export(user_id: int) -> str:
    return f"exports/{user_id}.csv"


@shop.task
def pack() -> str:
    """Stays at work until the test lets it go."""
    Path("packing").touch()
    while not Path("packed").exists():
        time.sleep(0.05)
    return "packed"


@shop.handler
async def wait(ctx: Context) -> None:
    await ctx.sleep("1d")


@shop.handler
async def due(ctx: Context) -> str:
    return ctx.headers["holdfast-due"]


def reverse(source: Blob) -> Blob:
    with source.path() as copy:
        return Blob.put(copy.read_bytes()[::-1])


def keep(blob: Blob, name: str) -> Blob:
    return blob.keep(name)


@shop.handler
async def mirror(ctx: Context, source: Blob) -> Blob:
    ctx.use_scratch()
    return await ctx.run(keep, await ctx.run(reverse, source), f"mirrored/{source.name}")


@transaction_step(lambda: sqlite3.connect("shop.db"))
def take(db: sqlite3.Connection) -> int:
    return db.execute("UPDATE stock SET count = count - 1 RETURNING count").fetchall()[0][0]


@shop.handler
async def buy(ctx: Context) -> int:
    return await ctx.run(take)


@notes.handler
async def write(ctx: ObjectContext, text: str) -> None:
    ctx.set("text", text)


shop.schedule(due, every="365d")

if __name__ == "__main__":
    serve([shop, notes])
