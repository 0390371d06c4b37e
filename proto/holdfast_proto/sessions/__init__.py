"""Both ends of the session between a node and an app, and the gRPC calls that carry it."""
