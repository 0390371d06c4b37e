"""What the table `inputs` can't show, and the SQL with which the command line searches it.

The command line imports this module when it starts, so it must not import gRPC or protobuf. The web UI has the same
search in ``input-search.js``.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from unicodedata import normalize

from holdfast_proto.notation.invocation_filter import InvocationFilter, like_pattern

INPUT_BYTES_MAX = 4_096
"""The bytes of each input that the table has. More would make a search of all invocations slow."""
SEARCH_CHARACTERS_MAX = 200
"""The longest text to search for. Its pattern must fit into the 1,000 bytes that LIKE takes."""


class HiddenBy(Enum):
    """The values of the column ``hidden_by``."""

    LENGTH = "length"
    CODEC = "codec"
    BINARY = "binary"
    PURGE = "purge"


def containing(texts: Sequence[str], selection: InvocationFilter) -> str:
    """Return the condition on sys_invocation that the input contains all ``texts``, in any case."""
    return f"id IN (SELECT id FROM inputs{_candidates(selection, _contains(texts))})"


def survey(texts: Sequence[str], selection: InvocationFilter, ids_max: int) -> str:
    """Return a statement that finds matches and counts hidden inputs in one scan.

    Its columns are an id, ``hidden_by`` and a count. The first rows have no id, and count the hidden inputs that
    don't match. The others are the matches, of which there are more than ``ids_max`` if some were left out.
    With ``count(*)``, partitions would try to merge equal rows, and no two are equal.
    """
    candidates = _candidates(selection, *(f"hidden_by IS NOT NULL OR {_contains([text])}" for text in texts))
    return (
        f"SELECT CASE WHEN {_contains(texts)} THEN id END AS match, hidden_by, count(id) AS n "
        f"FROM inputs{candidates} GROUP BY 1, 2 ORDER BY 1 NULLS FIRST "
        f"LIMIT {len(HiddenBy) + ids_max + 1}"
    )


def _contains(texts: Sequence[str]) -> str:
    return " AND ".join(f"text ILIKE {like_pattern(normalize('NFC', text))}" for text in texts)


def _candidates(selection: InvocationFilter, *conditions: str) -> str:
    """Return a WHERE clause with the filters that `inputs` has columns for, so that no other input is read."""
    return InvocationFilter(
        service=selection.service,
        handler=selection.handler,
        created_after_ms=selection.created_after_ms,
        created_before_ms=selection.created_before_ms,
        where=conditions,
    ).where_clause()
