"""The processor of a partition, and the duties of its leader: proposals, timers, the outbox and responses."""
