"""Reads Kafka topics and starts one invocation for each record."""
