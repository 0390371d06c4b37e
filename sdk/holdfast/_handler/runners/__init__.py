"""Runs a handler function deterministically: on its own event loop, or in a thread."""
