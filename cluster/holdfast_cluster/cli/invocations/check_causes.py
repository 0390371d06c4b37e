"""Groups the incompatible invocations of ``invocations check`` by cause, for a person at a terminal.

One added line can break thousands of invocations. The app reports each with a text alone, and may run an earlier SDK,
so the causes are found by comparing those texts.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from holdfast_proto.notation.text import marked_lines

SHOWN_IDS_MAX = 3
"""These are enough to try `invocations replay` on more than one, and the rest are in the JSON."""
_PARTICULARS = re.compile(r"\binv_[0-9A-Za-z]+|(?<= at command )\d+|(?<=: recorded ).*, now .*")
"""What varies within one cause: ids, the position in a journal, which a loop changes, and the values that differ."""


class Incompatible(NamedTuple):
    id: str
    key: str
    """The key of its object or workflow, or empty."""
    message: str


def causes_of(invocations: Sequence[Incompatible]) -> list[list[Incompatible]]:
    """Return the invocations of each cause, with the most frequent cause first.

    A key such as "1" or "a" also occurs by chance, so it counts only in the lines that no other key has.
    """
    texts = [_PARTICULARS.sub("", each.message).split("\n") for each in invocations]
    keys_by_line = defaultdict[str, set[str]](set)
    for each, lines in zip(invocations, texts, strict=True):
        for line in lines:
            keys_by_line[line].add(each.key)
    causes = defaultdict[tuple[str, ...], list[Incompatible]](list)
    for each, lines in zip(invocations, texts, strict=True):
        cause = tuple(line if len(keys_by_line[line]) > 1 else _without_key(line, each.key) for line in lines)
        causes[cause].append(each)
    return sorted(causes.values(), key=len, reverse=True)


def _without_key(line: str, key: str) -> str:
    """Mask the key where no letter or digit touches it, except as the line number in ``(app.py:12)``."""
    if not key or key not in line:
        return line
    return re.sub(rf"(?<![^\W_])(?<!\.py:){re.escape(key)}(?![^\W_])", "\0", line)


def paragraphs_of(invocations: Sequence[Incompatible]) -> Iterator[str]:
    """Yield a paragraph for each cause, with the message of its first invocation, and then how to get all ids."""
    causes = causes_of(invocations)
    for cause in causes:
        first, ids = cause[0], ", ".join(each.id for each in cause[:SHOWN_IDS_MAX])
        count = "1 invocation" if len(cause) == 1 else f"{len(cause):,} invocations"
        rest = f" and {len(cause) - SHOWN_IDS_MAX:,} more" if len(cause) > SHOWN_IDS_MAX else ""
        yield marked_lines(f"{count}: {ids}{rest}\n{first.message}")
    if len(causes) < len(invocations):
        yield "Each message is that of the first id. For all ids and messages, add --json or redirect the output."
