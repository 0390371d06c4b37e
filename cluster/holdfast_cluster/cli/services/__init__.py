"""Commands that manage deployments, services and their limits."""
