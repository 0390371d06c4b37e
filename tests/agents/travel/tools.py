"""The tools of the travel agent, which each framework's module in this folder offers to its model."""

import asyncio
import os
from pathlib import Path


def record(execution: str) -> None:
    with (Path(os.environ["TRAVEL_DIRECTORY"]) / "ledger").open("a") as ledger:
        ledger.write(execution + "\n")


def weather(city: str) -> str:
    """Return the weather in a city."""
    record(f"weather {city}")
    return "sunny"


async def fare(city: str) -> str:
    """Return the price of a ticket."""
    record(f"fare {city}")
    while not (Path(os.environ["TRAVEL_DIRECTORY"]) / "fares").exists():  # noqa: ASYNC110 - the test creates the file
        await asyncio.sleep(0.02)
    return "90 euros"


def book(city: str) -> str:
    """Buy a ticket."""
    record(f"book {city}")
    return "booked"


async def read(page: int) -> str:
    """Return a page of the guidebook."""
    return f"page {page}: " + "word " * 1000
