"""Code that starts the systems under test: Holdfast clusters, their peers, Kafka and network namespaces."""
