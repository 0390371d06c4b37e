"""One attempt: its state, its stream, its timeouts, and the frames that it sends and receives.

The invoker's `options` and the protocols of its `host` are here too, because the other folders build on this one.
"""
