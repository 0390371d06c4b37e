"""Delivers a partition's messages to the other partitions."""
