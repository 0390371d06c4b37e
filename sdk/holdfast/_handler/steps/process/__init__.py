"""Executes steps, with the threads and limits that all invocations of a process share."""
