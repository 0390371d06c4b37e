"""The node's connections to the processes that run handlers: addresses, discovery, health and transports."""
