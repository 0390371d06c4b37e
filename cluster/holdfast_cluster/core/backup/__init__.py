"""Continuous backup to an object store, and restoring from it. `archive` describes what is stored."""
