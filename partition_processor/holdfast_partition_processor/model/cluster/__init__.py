"""The rows and rules of a cluster's life: its identity, backups, pauses, upgrades and repartitioning."""
