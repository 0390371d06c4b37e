"""How an agent's values and errors are recorded."""
