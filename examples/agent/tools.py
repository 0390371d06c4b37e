"""The agent's tools, which are ordinary functions. The weather service is often busy."""

from __future__ import annotations

from collections import Counter

DEGREES = {"Oslo": 4.5, "Rome": 18.0, "Cairo": 29.5}
asked: Counter[str] = Counter()


async def temperature(city: str) -> float:
    asked[city] += 1
    if city == "Rome" and asked[city] < 3:
        raise ConnectionError("the weather service is busy")
    return DEGREES[city]


def to_fahrenheit(celsius: str) -> float:
    return float(celsius) * 9 / 5 + 32
