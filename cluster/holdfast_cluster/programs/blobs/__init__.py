"""Deletes the temporary blobs that no invocation can need."""
