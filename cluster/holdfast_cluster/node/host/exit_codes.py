"""The exit codes of `holdfast server`."""

EXIT_OK = 0
EXIT_FAILED = 1
"""The node was running and could not continue."""
EXIT_REFUSED = 2
"""The node could not start, because of its data directory, its ports or its configuration."""
EXIT_RETIRED = 3
"""A surplus process has handed over all its replicas. Only its supervisor sees this code."""
