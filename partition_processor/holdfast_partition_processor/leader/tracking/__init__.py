"""What a leader keeps in memory about its invocations and schedules, such as those that are stalled."""
