"""The HTTP server: connections and messages, without routes."""
