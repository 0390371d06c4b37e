"""The web UI: its static files, and the browser's access to the node's interfaces."""
