"""Reads an outbox table in an app's database and starts one invocation for each row."""
