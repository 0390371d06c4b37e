"""The migrations that create the outbox and the table of task results."""
