"""Administration of nodes, partitions and replicas."""
