"""Runs attempts: starts handlers at their endpoints, sends them their journals, and proposes their effects.

`invoker` drives the folders `attempt`, `versions`, `failures`, `queue` and `takeover`. Each of them imports only those
before it.
"""
