"""Jobs: bulk actions on invocations that run on the server, and survive the loss of a client or a node."""
