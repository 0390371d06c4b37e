"""Rebuilds a cluster offline from the data directories that survived the loss of a majority."""
