"""The frames and commands that make up an invocation's journal."""
