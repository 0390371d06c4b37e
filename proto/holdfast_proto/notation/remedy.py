"""Renders a *remedy*: an action, the invocations that it selects, and the deployment on which they continue."""

from __future__ import annotations

import json
import re
import shlex
from enum import Enum, auto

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


def as_call(remedy: pb.Remedy, *arguments: str) -> str:
    """Return the call of the Python client for a remedy of one invocation. ``arguments`` follow its own."""
    assert remedy.invocation_id, "the client's methods for filters have other names"
    words = [json.dumps(remedy.invocation_id)]
    if step := remedy.from_step:
        words.append(f"from_step={int(step) if step.isdecimal() else step!r}")
    if remedy.deployment:
        words.append(f"on={json.dumps(remedy.deployment)}")
    return f"client.{pb.Job.Action.Name(remedy.action).lower()}({', '.join((*words, *arguments))})"


class Notation(Enum):
    """How the advice on a reset is written: for the command line, or for a script, which has only its client.

    `apply` stores refusals with commands, so a change to those needs a new format.
    """

    COMMANDS = auto()
    CALLS = auto()

    def reset(
        self,
        invocation_id: str,
        entry: int | None = None,
        *,
        only_failed: bool = False,
        dry_run: bool = False,
        force: bool = False,
    ) -> str:
        remedy = pb.Remedy(
            action=pb.Job.RESET, invocation_id=invocation_id, from_step="" if entry is None else str(entry)
        )
        options = {"only_failed": only_failed, "dry_run": dry_run, "force": force}
        flags = [self.flag(name) for name, is_set in options.items() if is_set]
        return as_call(remedy, *flags) if self is Notation.CALLS else " ".join((as_command(remedy), *flags))

    def flag(self, parameter: str) -> str:
        return f"{parameter}=True" if self is Notation.CALLS else f"--{parameter.replace('_', '-')}"

    def start(self, entry: int | None = None) -> str:
        """Return the option that sets the start of a reset, with its value if there is one."""
        name, separator = ("from_step", "=") if self is Notation.CALLS else ("--from", " ")
        return name if entry is None else f"{name}{separator}{entry}"


def list_command(selection: pb.JobFilter) -> str:
    return f"holdfast invocations list {_options(filter_parameters(selection))}"


def _options(options: list[tuple[str, str]]) -> str:
    return " ".join(f"--{name} {_for_shell(value)}" for name, value in options)


def _for_shell(value: str) -> str:
    """Quote a value. Double quotes keep the literals of an SQL condition readable."""
    return f'"{value}"' if "'" in value and not _SPECIAL_IN_DOUBLE_QUOTES.search(value) else shlex.quote(value)
