"""The docstring of a record class is in its JSON schema, and so in the manifest of each app whose handlers use it.

A node overwrites a deployment whose manifest has changed, which makes it the newest. If an upgrade of the SDK changed
such a docstring, a superseded app would get the new invocations again when it restarts and registers its address.
"""

from __future__ import annotations

import hashlib
import inspect

import pytest

import holdfast
from holdfast import agents

RELEASED: dict[type, str] = {
    holdfast.Blob: "88cd0f14a038",
    holdfast.Published: "4cd1e44386dc",
    holdfast.ResetResult: "dcda7b147816",
    holdfast.RetryPolicy: "a77a2f43b2c2",
    holdfast.Rewind: "70eec5e32cdc",
    holdfast.UnconsumedMessage: "4d0c6bd28d0e",
    agents.ApprovalDecided: "b46a8142645a",
    agents.ApprovalPending: "262eb9524898",
    agents.ApprovalRequest: "e3995cc32603",
    agents.Decision: "b27509095cee",
    agents.File: "2030d8a2f31c",
    agents.RunningTurn: "6ed5b15b6e49",
    agents.Text: "928a893f85ce",
    agents.ToolEnded: "434fee1a4e0c",
    agents.ToolStarted: "e3740388bae4",
    agents.Turn: "43a3a8c8fd7f",
    agents.TurnPage: "efb083b85f5f",
    agents.TurnResult: "a406aa52f0d5",
}
"""The start of the SHA-256 of each docstring in release 0.7.0."""


@pytest.mark.parametrize("record", RELEASED)
def test_a_record_class_keeps_its_released_docstring(record: type) -> None:
    digest = hashlib.sha256((inspect.getdoc(record) or "").encode()).hexdigest()

    assert digest.startswith(RELEASED[record]), "put new text in a field's docstring, which no schema contains"
