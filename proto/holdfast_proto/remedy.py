"""Renders a *remedy*: an action, the invocations that it selects, and the deployment on which they continue."""

from __future__ import annotations

import re
import shlex

from holdfast_proto import admin_pb2 as pb

KEEP, LATEST, AUTO = "keep", "latest", "auto"
"""The choices of a deployment, besides its id. `AUTO` is the latest, but keeps pinned work and that of a canary."""

_SPECIAL_IN_DOUBLE_QUOTES = re.compile(r'["$`\\!]')


def filter_parameters(message: pb.JobFilter) -> list[tuple[str, str]]:
    """Return the filter as the pairs of a name and a value that `InvocationFilter.parse` takes."""
    return [
        (field.name, each)
        for field, value in message.ListFields()
        for each in ([value] if isinstance(value, str) else value)
    ]


def as_command(remedy: pb.Remedy) -> str:
    verb = (
        "purge --journal-only" if remedy.action == pb.Job.PURGE_JOURNAL else pb.Job.Action.Name(remedy.action).lower()
    )
    options = [(name, value) for name, value in (("from", remedy.from_step), ("on", remedy.deployment)) if value]
    words = ["holdfast invocations", verb, remedy.invocation_id, _options(filter_parameters(remedy.filter) + options)]
    return " ".join(filter(None, words))


def list_command(selection: pb.JobFilter) -> str:
    return f"holdfast invocations list {_options(filter_parameters(selection))}"


def _options(options: list[tuple[str, str]]) -> str:
    return " ".join(f"--{name} {_for_shell(value)}" for name, value in options)


def _for_shell(value: str) -> str:
    """Quote a value. Double quotes keep the literals of an SQL condition readable."""
    return f'"{value}"' if "'" in value and not _SPECIAL_IN_DOUBLE_QUOTES.search(value) else shlex.quote(value)
