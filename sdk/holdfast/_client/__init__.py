"""The internals of the clients: connections to nodes, batching and retries."""
