"""Virtual objects: their locks and inboxes, and the expiry of their state."""
