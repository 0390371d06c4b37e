"""Asks for confirmation before a command does something that can't be undone."""

from __future__ import annotations

import sys

import click

from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.output import print_pending_remarks
from holdfast_cluster.cli.common.remarks import pending_remarks


def confirm(question: str, *, declined: str) -> None:
    """Raise `CommandFailed` with the message ``declined`` unless the answer is yes.

    A script that passes ``--json`` may pipe its answer. It gets no prompt, because it parses stderr as a document.
    """
    as_json = pending_remarks() is not None
    is_confirmed = _piped_answer() if as_json and not sys.stdin.isatty() else _prompted_answer(question)
    if is_confirmed is None:
        raise CommandFailed(f"{declined}: this needs --yes, or an answer to: {question}", USAGE if as_json else FAILED)
    if not is_confirmed:
        raise CommandFailed(declined, FAILED)


def _piped_answer() -> bool | None:
    line = sys.stdin.readline()
    return line.strip().lower() in ("y", "yes") if line else None


def _prompted_answer(question: str) -> bool | None:
    print_pending_remarks()
    try:
        return click.confirm(question, err=True)
    except click.Abort:  # The input has ended, or the user has pressed Ctrl-C.
        click.echo(err=True)
        return None
