"""Commands that start, schedule, inspect and control invocations."""
