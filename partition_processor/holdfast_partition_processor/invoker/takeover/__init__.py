"""Finds the work that processes of an app still hold from an earlier attempt or leader, to continue or cancel it."""
