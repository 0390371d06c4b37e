"""Reads and writes what people type and read: durations, sizes, cron lines, filters and commands."""
