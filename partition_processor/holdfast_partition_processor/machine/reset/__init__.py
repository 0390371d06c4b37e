"""Running an invocation again with a part of its journal: reset, restart, and a new run of a failed workflow."""
