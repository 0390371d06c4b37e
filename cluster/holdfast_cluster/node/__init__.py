"""Assembles a node from its components, and starts and stops it."""
