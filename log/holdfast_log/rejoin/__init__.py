"""What a node must establish before it votes again: that its disk is intact, and that it is still a member."""
