"""Erases a key: deletes its rows, removes their remains from the nodes' files, and waits for the backup to expire."""
