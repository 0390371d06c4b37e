"""What a node needs to serve calls and keep its data: listeners, routing, membership, security and backups."""
