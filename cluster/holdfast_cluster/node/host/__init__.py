"""A node as a process of its machine: its file descriptors, event loop, failures to start, and exit."""
