"""Words what listed invocations wait for, for a person at a terminal. Pipes and JSON keep the node's texts."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING

import click

from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import NOT_FOUND, CommandFailed
from holdfast_cluster.cli.common.output import printable

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

LOOK_UPS_MAX = 100
"""Each look-up is a request that reads the end of a journal, so a long list makes them only for its first rows."""
_FROM_OUTSIDE = ("signal ", "awakeable ", "updates", "promise ", "event ")
_SLEEP, _UNNAMED = "sleep ", "completion "


def name_commands(node: Connection, listed: Sequence[admin_pb2.Invocation]) -> None:
    """Replace the completion numbers, which are all that a list has, by the commands that the invocations wait for."""
    from holdfast_proto import admin_pb2

    unnamed = (item for item in listed if any(text.startswith(_UNNAMED) for text in item.waiting_for))
    for item in islice(unnamed, LOOK_UPS_MAX):
        try:
            detail = node.rpc(node.admin.GetInvocation, admin_pb2.GetInvocationRequest(id=item.id, page_size=1))
        except CommandFailed as error:
            if error.exit_code == NOT_FOUND:  # It has ended and was removed since it was listed.
                continue
            click.echo(printable(f"warning: some waits can't be named: {error.message}"), err=True)
            return
        if detail.invocation.status == item.status:
            item.waiting_for[:] = detail.invocation.waiting_for


def in_plain_words(waits: Sequence[str]) -> str:
    """Describe the waits. What can be sent from outside comes first, and the next timer comes last."""
    timers = sorted((text for text in waits if text.startswith(_SLEEP)), key=lambda text: text.rpartition("until ")[2])
    others = [text for text in waits if not text.startswith(_SLEEP)]
    if not others:
        return f"sleeps {timers[0].removeprefix(_SLEEP)}"
    ordered = sorted(others, key=lambda text: not text.startswith(_FROM_OUTSIDE)) + timers[:1]
    return f"waits for {'; '.join(dict.fromkeys(map(_plain, ordered)))}"


def _plain(text: str) -> str:
    if text.startswith(_UNNAMED):
        return "a timer, a call or another operation"
    return "an update" if text == "updates" else re.sub(r"^sleep (.*)until ", r"a timer \1at ", text)
