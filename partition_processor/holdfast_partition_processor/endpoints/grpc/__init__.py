"""gRPC sessions with the processes that run Holdfast's own SDK."""
