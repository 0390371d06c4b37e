"""Reads and restarts the journals of a test engine, which offers neither to its users."""

import secrets

from holdfast_cluster.admin.invocations import journal_view
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import RestartInvocation
from holdfast_partition_processor.model.ids import PARTITION_KEY_BYTES
from tests.any_release import identifiers


def journal(engine, invocation_id):
    """Return the entries of a journal as the admin API shows them."""
    rows = engine._driver.node.storage.scan(t.JOURNAL, t.sortable_id(identifiers.decode_invocation_id(invocation_id)))
    return [journal_view.entry(index, frame.raw, 0, lambda _: True) for index, (_, frame) in enumerate(rows)]


def step_names(engine, invocation_id):
    return [entry.name for entry in journal(engine, invocation_id) if entry.type_name == "Command: Run"]


async def restart(engine, invocation_id, keep_through):
    """Do what ``holdfast invocations restart --keep-through`` does, and return the handle of the new invocation."""
    node, old = engine._driver.node, identifiers.decode_invocation_id(invocation_id)
    new = old[:PARTITION_KEY_BYTES] + secrets.token_bytes(len(old) - PARTITION_KEY_BYTES)
    node.process.run(lambda: node._processor.submit(RestartInvocation(old, new, keep_through, "dp_1", 0, ())))
    await engine.settle()
    return engine.invocation(identifiers.encode_invocation_id(new))
