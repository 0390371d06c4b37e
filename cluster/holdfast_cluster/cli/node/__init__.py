"""Commands that run a node, and that prepare its settings, tokens and keys."""
