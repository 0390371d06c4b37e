"""How the result or the exception of a step is recorded and read back."""
