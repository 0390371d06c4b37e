"""Errors and warnings for the author of a handler, with the location in their code."""
