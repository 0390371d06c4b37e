"""The values that metrics and traces report."""
