"""Serves the travel agent of the framework ``TRAVEL_FRAMEWORK``, for the kill test.

A framework's module in this folder builds an agent on the model at ``MODEL_URL``, with a client that does not retry.
The agent has the four tools of tools.py, of which ``book`` needs an approval, and may make 1,000 model calls. The
module's ``async def answer(prompt) -> str`` runs it through its adapter.
"""

import gc
import importlib
import os
from pathlib import Path

from holdfast import Context, Service, serve

FRAMEWORKS = sorted(path.stem.removesuffix("_agent") for path in Path(__file__).parent.glob("*_agent.py"))

travel = Service("travel")


@travel.handler
async def ask(ctx: Context, prompt: str) -> str:
    return await agent.answer(prompt)


if __name__ == "__main__":
    gc.disable()  # The frameworks are imported faster without collections.
    agent = importlib.import_module(f"tests.agents.travel.{os.environ['TRAVEL_FRAMEWORK']}_agent")
    gc.freeze()
    gc.enable()
    serve([travel])
