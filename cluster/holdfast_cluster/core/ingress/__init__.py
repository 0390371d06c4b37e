"""The ingress: the HTTP and gRPC APIs through which clients start invocations, signal them and fetch their results."""
