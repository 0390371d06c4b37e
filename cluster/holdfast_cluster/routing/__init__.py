"""Finds the node that leads a partition and sends requests to it."""
