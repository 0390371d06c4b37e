"""Deletes a namespace: closes it to new work, and finds and deletes its rows."""
