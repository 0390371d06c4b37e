"""Reads the SQL rows of one partition from its tables, in a worker thread on its leader. Start at `pages`."""
