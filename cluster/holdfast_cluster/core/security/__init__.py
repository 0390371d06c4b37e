"""Tokens, permissions and certificates."""
