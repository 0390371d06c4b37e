"""Runs the typed programs. As a script, it writes their journals into a directory."""

import asyncio
import importlib
import sqlite3
import sys
from contextlib import asynccontextmanager, closing
from pathlib import Path

from openai import AsyncOpenAI

from holdfast import Context, Service
from holdfast.agents.scripted import ScriptedModel
from holdfast.testing import Engine
from tests.agents.differential.programs import comparable
from tests.agents.differential.runs import recording_of
from tests.agents.differential.typed import EFFECTS, PROGRAMS, Shop, script


@asynccontextmanager
async def serving(name, is_durable):
    """Provide a function that runs a program, and one that returns all that was observed."""
    durable = importlib.import_module(f"holdfast.agents.{name.split()[0]}").durable
    values = set()
    EFFECTS.clear()
    with ScriptedModel(script) as model, closing(sqlite3.connect(":memory:")) as database:
        async with AsyncOpenAI(base_url=model.url, api_key="none", max_retries=0) as client:
            agent = PROGRAMS[name](client, durable if is_durable else lambda agent: agent)

            async def run():
                result = await agent(shop := Shop(database=database))
                values.add(repr([result, shop.cart.orders]))

            yield run, lambda: (values, list(EFFECTS), list(map(comparable, model.requests)))


def service_of(run):
    service = Service("agent")

    @service.handler
    async def ask(ctx: Context) -> None:
        await run()
        await ctx.sleep("1h")  # The next attempt replays the whole run.

    return service


async def run_durably(name, **options):
    """Return what was observed, and the journal."""
    async with serving(name, is_durable=True) as (run, observed), Engine([service_of(run)], **options) as engine:
        handle = await engine.send_by_name("agent", "ask")
        await handle.result()
        return observed(), recording_of(engine, handle.id)


async def main(directory):
    for name in PROGRAMS:
        _, recording = await run_durably(name, replay="never")
        (directory / f"{name}.journal").write_bytes(recording.SerializeToString())


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
