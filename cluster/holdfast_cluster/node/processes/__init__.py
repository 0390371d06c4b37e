"""Runs one server as several processes, so that it can use several cores."""
