"""SQL over the live cluster.

`dialect` translates a statement for SQLite, `engine` runs it over virtual tables, `query` fetches their rows from the
partitions' leaders, and `scan` reads the rows of one partition.
"""
