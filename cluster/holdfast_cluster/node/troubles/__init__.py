"""Detects a node's own troubles, such as a failing disk. `core.troubles` collects and announces them."""
