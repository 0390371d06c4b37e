"""The attempts that wait for a slot, or for an app that is full or absent, and the order in which they start."""
