"""Decides when commands enter the log, and which are refused."""
