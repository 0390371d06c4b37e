"""Runs handlers. Start with `attempt`, which connects the journal, a runner, the context and the steps."""
