"""The journal of a node: segments on disk that hold the logs of all its groups."""
