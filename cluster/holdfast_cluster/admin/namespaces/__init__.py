"""Manages namespaces: their usage, quotas, exports and deletion."""
