"""Finds the node that leads a partition and sends requests to it, so that any node can serve any client.

The ingress and the admin API create a `Request` and pass it to the `Router`. `messages` defines what it can ask.
"""
