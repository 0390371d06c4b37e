import asyncio

from asgiref.sync import sync_to_async
from django.db import connections

from holdfast import Context, RetryPolicy, Service, Workflow, WorkflowContext, WorkflowSharedContext
from tests.system.apps.django_project.shop.models import Note

notes = Service("notes")
misuse = Service("misuse", on_max_attempts="kill")
orders = Workflow("orders")
ONCE = RetryPolicy(max_attempts=1)


def write(text: str, using: str = "default") -> None:
    Note.objects.using(using).create(text=text)


async def write_async(text: str, using: str = "default") -> None:
    await Note.objects.using(using).acreate(text=text)


def backend_pid() -> int:
    with connections["persistent"].cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0]


@notes.handler
async def add(ctx: Context, text: str) -> None:
    await ctx.run(write, text)


@notes.handler
async def add_many(ctx: Context, text: str) -> None:
    await asyncio.gather(*(ctx.run(step, text) for step in [write, write_async] * 4))


@sync_to_async
def lock() -> None:
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(7)")


@notes.handler
async def time_out(ctx: Context) -> None:
    await ctx.step(retry=ONCE, timeout=0.2)(lock)


@notes.handler
async def session(ctx: Context) -> int:
    return await ctx.run(backend_pid)


@orders.main
async def fulfil(ctx: WorkflowContext) -> None:
    await ctx.run(write, "order: reserved", "persistent")
    await ctx.run(write_async, "order: charged", "persistent")
    await ctx.promise("paid", bool)
    await ctx.step(retry=ONCE)(write, "order: packed", "persistent")
    await ctx.step(retry=ONCE)(write_async, "order: shipped", "persistent")


@orders.handler
async def pay(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("paid", bool).resolve(True)


@misuse.handler
def in_def(ctx: Context) -> None:
    Note.objects.create(text="misuse")


@misuse.handler
async def in_async_def(ctx: Context) -> None:
    Note.objects.create(text="misuse")


@misuse.handler
async def awaited(ctx: Context) -> None:
    await Note.objects.acreate(text="misuse")
