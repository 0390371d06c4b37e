"""The agent's tools, which are ordinary functions. The weather service is often busy."""

from __future__ import annotations

from collections import Counter

DEGREES = {"Oslo": 4.5, "Rome": 18.0, "Cairo": 29.5}
asked: Counter[str] = Counter()


async def temperature(city: str) -> float | str:
    """Return the temperature in a city, in degrees Celsius."""
    asked[city] += 1
    if city == "Rome" and asked[city] < 3:
        raise ConnectionError("the weather service is busy")
    return DEGREES.get(city, "unknown city")


def book(city: str) -> str:
    """Buy a ticket to a city."""
    return f"Your ticket to {city} is booked."
