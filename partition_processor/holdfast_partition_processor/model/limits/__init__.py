"""The rows of limits and of the calls that wait for them, or for a debounce or a batch."""
