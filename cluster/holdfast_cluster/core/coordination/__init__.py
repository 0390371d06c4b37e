"""Replicated cluster metadata: the member nodes, their addresses and liveness, and the placement of partitions."""
