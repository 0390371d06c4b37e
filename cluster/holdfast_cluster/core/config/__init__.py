"""The node's settings: their declarations, sources and validation."""
