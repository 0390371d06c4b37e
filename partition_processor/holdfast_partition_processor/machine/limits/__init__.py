"""Concurrency and rate limits: their rules, their permits and the queues of calls that wait for a permit."""
