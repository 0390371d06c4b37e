"""Groups the incompatible invocations of ``invocations check``, since one added line can break thousands of them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from holdfast_proto.notation.text import marked_lines


class Incompatible(NamedTuple):
    id: str
    handler: str
    """As ``service/handler``."""
    cause: str
    """The app's name for the cause. It is empty if the app has none, and then only equal messages are one cause."""
    message: str


def causes_of(invocations: Sequence[Incompatible]) -> list[list[Incompatible]]:
    """Return the invocations of each cause, with the most frequent cause first."""
    causes = defaultdict[tuple[str, str], list[Incompatible]](list)
    for each in invocations:
        causes[each.handler, each.cause or each.message].append(each)
    return sorted(causes.values(), key=len, reverse=True)


def paragraphs_of(causes: Sequence[Sequence[Incompatible]]) -> Iterator[str]:
    """Yield all ids, and then each cause. A terminal shows the end of a long output."""
    numbered = list(enumerate(causes, 1))
    if causes:
        yield "\n".join(f"{each.id}: cause {number}" for number, cause in numbered for each in cause)
    for number, (first, *others) in numbered:
        count = f"{1 + len(others):,} invocations, such as" if others else "1 invocation,"
        yield marked_lines(f"cause {number}: {count} {first.id} of {first.handler}\n{first.message}")
