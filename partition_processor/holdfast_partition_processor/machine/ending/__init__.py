"""What happens when an invocation is stopped or fails: deadlines, the reach of a cancellation, and failure handlers.

The transition that completes an invocation is in `machine.invocation.lifecycle`.
"""
