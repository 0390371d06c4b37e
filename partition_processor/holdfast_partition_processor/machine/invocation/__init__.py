"""The lifecycle of an invocation: starting, suspending, retrying and completing it.

`machine.ending` has the rules for one that is stopped or fails, and `machine.retention` those for what is kept of it.
"""
