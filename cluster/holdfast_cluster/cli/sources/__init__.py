"""Commands that run and list the readers of Kafka topics and outbox tables."""
