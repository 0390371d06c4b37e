"""The version of both distributions. Their build reads it from this file."""

VERSION = "0.11.0"
PREVIOUS_VERSION = "0.10.0"
"""The last release with an earlier data format. A cluster can go back to it until its upgrade is finished."""
FINISH_UPGRADE = "`holdfast cluster finish-upgrade`"
"""The command that a message names if a feature waits for that."""
PEER_VERSION_MIN = "0.10.0"
"""The oldest release whose nodes, workers and apps this one talks to. Stored data of every release still opens."""


def describe_old_release(who: str, remedy: str = f"upgrade its SDK to {VERSION}") -> str:
    """Return the message that refuses a node, worker or app of a release before `PEER_VERSION_MIN`.

    `who` names it, as in "the worker w1". The default remedy suits a worker or an app.
    """
    return f"{who} runs a release of Holdfast before {PEER_VERSION_MIN}, which {VERSION} does not work with; {remedy}"


def describe_old_node(who: str) -> str:
    """Return `describe_old_release` for a worker, an app or a client that has met such a node."""
    return describe_old_release(who, "upgrade the nodes first")
