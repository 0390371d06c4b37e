"""Looks for mistakes in handlers. A check stops the handler only on a fact; where it has to guess, it only warns."""
