"""The messages that nodes exchange, and the transports that carry them."""
