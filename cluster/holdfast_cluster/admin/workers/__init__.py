"""The gRPC service for workers, which dial the cluster, and the relaying of their sessions between nodes."""
