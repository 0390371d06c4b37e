"""The option ``--input`` of `holdfast invocations list`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from holdfast_cluster.admin.sql.input_search import INPUT_BYTES_MAX, SEARCH_CHARACTERS_MAX, HiddenBy, containing, survey
from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.cli.common.output import warn
from holdfast_proto.notation.invocation_filter import InvocationFilter

IDS_MAX = 1_000
"""Up to this many matches are listed by their ids. More don't fit into a statement, and take a second scan."""
_CAUSES = {
    HiddenBy.LENGTH: f"longer than {INPUT_BYTES_MAX // 1024} KiB",
    HiddenBy.CODEC: "encoded by a codec",
    HiddenBy.BINARY: "binary",
    HiddenBy.PURGE: "no longer retained",
}


def check_texts(texts: Sequence[str]) -> None:
    """Raise CommandFailed if a text can't be searched for. An empty one usually comes from an unset variable."""
    for text in texts:
        if not text:
            raise CommandFailed("--input is empty; give it a value, or leave it out to match everything", USAGE)
        if len(text) > SEARCH_CHARACTERS_MAX:
            raise CommandFailed(f"--input takes up to {SEARCH_CHARACTERS_MAX} characters, got {len(text):,}", USAGE)


def with_inputs(node: Connection, selection: InvocationFilter, texts: Sequence[str]) -> InvocationFilter:
    """Narrow the selection to the inputs that contain all texts, and warn of inputs that may hide a match."""
    _, rows = node.query(survey(texts, selection, IDS_MAX))
    hidden = {HiddenBy(cause): count for match, cause, count in rows if match is None and cause is not None}
    if hidden:
        counts = ", ".join(f"{hidden[cause]:,} {wording}" for cause, wording in _CAUSES.items() if cause in hidden)
        not_searched = {cause.value: count for cause, count in hidden.items()}
        warn(f"some inputs could not be searched in full: {counts}", not_searched=not_searched)
    ids = tuple(match for match, _, _ in rows if match is not None)
    if 0 < len(ids) <= IDS_MAX:
        return replace(selection, ids=ids)
    return replace(selection, where=(*selection.where, containing(texts, selection) if ids else "false"))
