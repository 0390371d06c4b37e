"""Listing, inspecting and controlling invocations."""
