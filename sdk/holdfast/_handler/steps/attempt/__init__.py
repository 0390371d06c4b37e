"""The steps of one attempt: starting, adopting and retrying them, and what waits for them."""
