"""What running steps report: their progress, items, details and waits."""
