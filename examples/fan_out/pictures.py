"""Makes pictures smaller. Every 50th is damaged, every 40th needs a second try, every 125th never works."""

from __future__ import annotations

from collections import Counter

from holdfast import TerminalError

tries: Counter[str] = Counter()


async def shrink(picture: str) -> int:
    """Return the size of the resized picture in bytes."""
    tries[picture] += 1
    number = int(picture.partition("-")[2])
    if number % 50 == 0:
        raise TerminalError(f"{picture} is damaged", code=422, reason="damaged")
    if number % 125 == 0 or (number % 40 == 0 and tries[picture] == 1):
        raise ConnectionError("the picture service is busy")
    return 1000 + number
