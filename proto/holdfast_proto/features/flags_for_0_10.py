"""What nodes and the SDK send only for peers of 0.10.0, which use a feature only if it is announced.

This release assumes all of these features. For the same reason it always sets `RegisterRequest.reads_declarations` and
`ListNodesResponse.can_wait`.
"""

from holdfast_proto import endpoint_pb2 as ep

HELLO_FLAGS = ep.Hello(
    watches_threads=True,
    pipelines=True,
    finds_steps=True,
    checks_journals=True,
    isolates_suspects=True,
    fetches_state=True,
    lists_held=True,
    heartbeats=True,
    reads_outcomes=True,
    fragments=True,
    outlives_refusals=True,
    takes_offers=True,
    invitations=True,
)
"""Part of every Hello."""
OPEN_FLAGS = ep.Open(features=7, step_reports=True, stores_increments=True)
"""Part of every attempt's Open."""
READS_DECLARATIONS = ("holdfast.reads_declarations", "true")
"""Metadata of every new version of workers."""
