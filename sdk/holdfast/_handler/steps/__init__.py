"""Durable steps: executing the functions passed to ``ctx.run``, retrying them and proposing their results."""
