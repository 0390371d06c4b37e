"""A node's environment: time, threads, disk and connections, and their simulated counterparts."""
