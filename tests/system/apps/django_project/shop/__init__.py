"""The only app of the test project."""
