"""Plans which nodes host each partition, and moves the Raft groups to match the plan."""
