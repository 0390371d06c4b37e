"""Events: publishing them, and the waits for them."""
