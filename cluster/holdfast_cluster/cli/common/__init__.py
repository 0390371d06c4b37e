"""Code that the commands share: options, the connection to a node, output and errors."""
