"""The checks that a node must pass before it votes again: that its disk is intact, and that it is still a member."""
