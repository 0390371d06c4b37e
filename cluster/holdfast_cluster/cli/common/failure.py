"""How a command fails: one line on stderr that says what to do, and an exit code for scripts."""

from __future__ import annotations

from typing import IO, Any

import click

from holdfast_cluster.cli.common.output import advice
from holdfast_proto.text import marked_lines, printable_json

FAILED = 1
USAGE = 2
NOT_FOUND = 3
UNAVAILABLE = 4

INVOCATION_ID_METADATA = "x-restate-id"
"""Of an answer over gRPC: also a call that failed names its invocation."""

KINDS = {FAILED: "failed", USAGE: "usage", NOT_FOUND: "not_found", UNAVAILABLE: "unavailable"}


AS_JSON = "as json"
"""In the context of all commands: ``--json`` was given, wherever it stood."""


class CommandFailed(click.ClickException):
    """``message`` is for people; ``exit_code`` for programs, and with --json a document on stderr. ``next_step``: what
    to do then, if that is something else than for all such failures."""

    def __init__(self, message: str, exit_code: int = FAILED, next_step: str = "") -> None:
        super().__init__(advice(message))
        context = click.get_current_context(silent=True)
        self._as_json = context is not None and bool(context.meta.get(AS_JSON))
        self._next_step = advice(next_step or _next_step(exit_code, context))
        self.exit_code = exit_code  # type: ignore[misc]  # declared as the same for all in click

    def show(self, file: IO[Any] | None = None) -> None:
        if self._as_json:
            error = {
                "kind": KINDS.get(self.exit_code, "failed"),
                "message": self.message,
                "next_step": self._next_step,
                "exit_code": self.exit_code,
            }
            click.echo(printable_json({"error": error}), file=file, err=True)
        else:
            click.echo(marked_lines(f"holdfast: {self.message}"), file=file, err=True)


def _next_step(exit_code: int, context: click.Context | None) -> str:
    path = "holdfast" if context is None else context.command_path
    group = None if context is None or context.parent is None else context.parent.command
    if exit_code == NOT_FOUND and isinstance(group, click.Group) and "list" in group.commands:
        return f"`{path.rpartition(' ')[0]} list` shows what there is"
    if exit_code == UNAVAILABLE:
        return "try again; `holdfast status` says how the node is"
    if exit_code == FAILED:
        return "`holdfast status` and the node's log may say more"
    return f"`{path} --help` says what it takes"
