"""A node's Prometheus metrics, its recent history for the UI, and the problems that need an operator's attention."""
