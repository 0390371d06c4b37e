"""What is kept after an invocation has ended, and for how long: results, keys, failed work and unread messages."""
