"""Command errors: a message on stderr and an exit code."""

from __future__ import annotations

import shlex
from typing import IO, Any

import click

from holdfast_cluster.cli.common.output import advice, commands_apart
from holdfast_proto.notation.text import marked_lines, printable_json
from holdfast_proto.system.platforms import portable_json

FAILED = 1
USAGE = 2
NOT_FOUND = 3
UNAVAILABLE = 4

INVOCATION_ID_METADATA = "x-restate-id"
"""The gRPC response metadata that carries the invocation's id, even if the call failed."""

KINDS = {FAILED: "failed", USAGE: "usage", NOT_FOUND: "not_found", UNAVAILABLE: "unavailable"}


AS_JSON = "as json"
"""Key in the click context's ``meta`` that is true if ``--json`` appears anywhere on the command line."""


class CommandFailed(click.ClickException):
    """An error that ends the command. With ``--json`` it is printed to stderr as a JSON document.

    ``next_step`` replaces the default advice for the exit code in that document.
    """

    is_advice = False
    """Whether the commands in the message are a node's advice, which a terminal shows apart. An app's are not."""

    def __init__(self, message: str, exit_code: int = FAILED, next_step: str = "") -> None:
        context = click.get_current_context(silent=True)
        self._as_json = context is not None and bool(context.meta.get(AS_JSON))
        hint = _id_hint(message, context) if exit_code in (USAGE, NOT_FOUND) and not self._as_json else ""
        super().__init__(advice(message + hint))
        self._without_options = message, next_step
        self._next_step = advice(next_step or _next_step(exit_code, context))
        self.exit_code = exit_code  # type: ignore[misc]  # click declares it as a class variable

    def about(self, subject: str) -> CommandFailed:
        """Return this error with ``subject`` in front of its message."""
        message, next_step = self._without_options
        return CommandFailed(f"{subject}: {message}", self.exit_code, next_step)

    def show(self, file: IO[Any] | None = None) -> None:
        if self._as_json:
            error = {
                "kind": KINDS.get(self.exit_code, "failed"),
                "message": self.message,
                "next_step": self._next_step,
                "exit_code": self.exit_code,
            }
            click.echo(portable_json(printable_json({"error": error}), err=True), file=file, err=True)
        elif self.is_advice and self.message.isprintable():
            click.echo(commands_apart(f"holdfast: {self.message}", err=True), file=file, err=True)
        else:
            click.echo(marked_lines(f"holdfast: {self.message}"), file=file, err=True)


def _id_hint(message: str, context: click.Context | None) -> str:
    """If the message quotes an argument that names an invocation otherwise than by its id, say how to find that."""
    given = {} if context is None else context.params
    texts: list[str] = [given.get("invocation_id") or "", *(given.get("ids") or ())]
    text = next((each for each in texts if each and repr(each[:80]) in message), "")
    if not text or text.startswith("inv_"):
        return ""
    service, slash, key = text.partition("/")
    if not slash:
        return f"; if that is a key, `holdfast invocations list --key {shlex.quote(text)}` shows the id"
    if key.count("/") == 1:  # As in a URL, the handler follows the key.
        key = key.partition("/")[0]
    command = shlex.join(["holdfast", "invocations", "list", "--service", service, *(["--key", key] if key else [])])
    return f"; `{command}` shows the id (leave out --key if the service has no keys)"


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
