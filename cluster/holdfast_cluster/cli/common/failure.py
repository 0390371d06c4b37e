"""Command errors: a message on stderr and an exit code."""

from __future__ import annotations

import shlex
from typing import IO, Any

import click

from holdfast_cluster.cli.common.output import advice, commands_apart
from holdfast_cluster.cli.common.remarks import pending_remarks
from holdfast_proto.features.encoded_texts import without_pieces
from holdfast_proto.notation.text import marked_lines, printable_json
from holdfast_proto.system.platforms import portable_json

FAILED = 1
USAGE = 2
NOT_FOUND = 3
UNAVAILABLE = 4

INVOCATION_ID_METADATA = "x-restate-id"
"""The gRPC response metadata that carries the invocation's id, even if the call failed."""

KINDS = {FAILED: "failed", USAGE: "usage", NOT_FOUND: "not_found", UNAVAILABLE: "unavailable"}


class CommandFailed(click.ClickException):
    """An error that ends the command. With ``--json`` it is printed to stderr as a JSON document.

    ``next_step`` replaces the default advice for the exit code in that document. ``given_id`` is the argument that
    was meant to be an invocation's id, if the command has several.
    """

    is_advice = False
    """Whether the commands in the message are a node's advice, which a terminal shows apart. An app's are not."""

    def __init__(self, message: str, exit_code: int = FAILED, next_step: str = "", *, given_id: str = "") -> None:
        context = click.get_current_context(silent=True)
        self._remarks = pending_remarks()
        hint = _id_hint(given_id or _sole_id(context)) if exit_code in (USAGE, NOT_FOUND) else ""
        super().__init__(advice(f"{message}; {hint}" if hint and self._remarks is None else message))
        self._without_options = message, next_step
        self._next_step = advice(next_step or hint or _next_step(exit_code, context))
        self.exit_code = exit_code  # type: ignore[misc]  # click declares it as a class variable

    def about(self, given_id: str) -> CommandFailed:
        """Return this error with an invocation's id in front of its message."""
        message, next_step = self._without_options
        return CommandFailed(f"{given_id[:80]}: {message}", self.exit_code, next_step, given_id=given_id)

    def show(self, file: IO[Any] | None = None) -> None:
        if self._remarks is not None:
            error = {
                "kind": KINDS.get(self.exit_code, "failed"),
                "message": self.message,
                "next_step": self._next_step,
                "exit_code": self.exit_code,
            }
            document = self._remarks.move_into({"error": error})
            click.echo(portable_json(printable_json(document), err=True), file=file, err=True)
        elif self.is_advice and self.message.isprintable():
            click.echo(commands_apart(f"holdfast: {self.message}", err=True), file=file, err=True)
        else:
            click.echo(marked_lines(f"holdfast: {without_pieces(self.message)}"), file=file, err=True)


def _sole_id(context: click.Context | None) -> str:
    given = {} if context is None else context.params
    ids: list[str] = list(given.get("ids") or ())
    return given.get("invocation_id") or (ids[0] if len(ids) == 1 else "")


def _id_hint(text: str) -> str:
    """If an argument names an invocation otherwise than by its id, say how to find that."""
    if not text or text.startswith("inv_"):
        return ""
    service, slash, key = text.partition("/")
    if not slash:
        return f"if that is a key, `holdfast invocations list --key {shlex.quote(text)}` shows the id"
    if key.count("/") == 1:  # As in a URL, the handler follows the key.
        key = key.partition("/")[0]
    command = shlex.join(["holdfast", "invocations", "list", "--service", service, *(["--key", key] if key else [])])
    return f"`{command}` shows the id (leave out --key if the service has no keys)"


def _next_step(exit_code: int, context: click.Context | None) -> str:
    path = "holdfast" if context is None else context.command_path
    group = None if context is None or context.parent is None else context.parent.command
    if exit_code == NOT_FOUND and isinstance(group, click.Group) and "list" in group.commands:
        return f"`{path.rpartition(' ')[0]} list` lists the existing ones"
    if exit_code == UNAVAILABLE:
        return "try again; `holdfast status` shows the node's state"
    if exit_code == FAILED:
        return "`holdfast status` and the node's log may have details"
    return f"`{path} --help` shows the usage"
