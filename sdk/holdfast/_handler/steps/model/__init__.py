"""One step: its options, its phases, and how ``ctx.run`` creates it."""
