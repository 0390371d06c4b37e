"""The version of both distributions. Their build reads it from this file."""

VERSION = "0.11.0"
PREVIOUS_VERSION = "0.10.0"
"""The last release with an earlier data format. A cluster can go back to it until its upgrade is finished."""
FINISH_UPGRADE = "`holdfast cluster finish-upgrade`"
"""The command that a message names if a feature waits for that."""
