"""The version of both distributions. Their build reads it from this file."""

VERSION = "0.8.0"
PREVIOUS_VERSION = "0.6.0"
"""The release to which a cluster and its apps can go back until their upgrade is finished."""
FINISH_UPGRADE = "`holdfast cluster finish-upgrade`"
"""The command that a message names if a feature waits for that."""
