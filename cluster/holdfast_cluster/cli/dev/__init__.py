"""Commands for development: a node with a reloading app, and the simulator."""
