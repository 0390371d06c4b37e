"""Looks up the commands that listed invocations wait for, which a list has only as numbers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import NOT_FOUND, CommandFailed
from holdfast_cluster.cli.common.output import warn

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

LOOK_UPS_MAX = 100
"""Each look-up is a request that reads the end of a journal, so a long list makes them only for its first rows."""


def name_commands(node: Connection, listed: Sequence[admin_pb2.Invocation]) -> None:
    from holdfast_proto import admin_pb2

    unnamed = (item for item in listed if any(wait.kind == admin_pb2.Cause.COMPLETION for wait in item.waits))
    for item in islice(unnamed, LOOK_UPS_MAX):
        try:
            request = admin_pb2.GetInvocationRequest(id=item.id, page_size=1)
            named = node.rpc(node.admin.GetInvocation, request).invocation
        except CommandFailed as error:
            if error.exit_code == NOT_FOUND:  # It has ended and was removed since it was listed.
                continue
            warn(f"some waits can't be named: {error.message}")
            return
        if named.status == item.status:
            item.waiting_for[:], item.redacted_waiting_for[:] = named.waiting_for, named.redacted_waiting_for
            del item.waits[:]
            item.waits.extend(named.waits)
