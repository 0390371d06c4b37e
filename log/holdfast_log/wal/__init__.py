"""A node's write-ahead log (WAL): the segment files that hold the logs of all its groups."""
