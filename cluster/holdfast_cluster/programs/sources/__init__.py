"""Programs that run alongside the nodes and start an invocation for each Kafka record or outbox row."""
