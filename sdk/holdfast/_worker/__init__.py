"""The parts of a worker that need no session: its default version, and its connections to nodes."""
