"""What invocations wait for: their causes, their calls, stuck limits and deadlocks."""
