"""A leader's background work: limits, failed work, bulk kills, moves between versions, and upgrades."""
