"""Public logs: the replicated log offered as a gRPC service of its own."""
