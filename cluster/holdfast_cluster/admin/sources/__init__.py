"""Administration of the processes that read Kafka and databases."""
