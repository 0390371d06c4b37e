"""The groups that one node hosts, which share one write-ahead log."""
