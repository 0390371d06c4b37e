"""A conversation and a plain run for the travel agent of each framework."""

from importlib import import_module

from holdfast import Context, Service
from holdfast.agents import Conversation
from tests.agents.travel.app import FRAMEWORKS

MODULES = {name: import_module(f"tests.agents.travel.{name}_agent") for name in FRAMEWORKS}
runs = Service("runs")


@runs.handler
async def ask(ctx: Context, framework: str, prompt: str) -> str:
    return await MODULES[framework].answer(prompt)


SERVICES = [runs, *(Conversation(name, module.assistant) for name, module in MODULES.items())]
