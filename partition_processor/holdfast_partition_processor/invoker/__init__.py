"""Runs attempts: starts handlers at their endpoints, sends them their journals, and proposes their effects."""
