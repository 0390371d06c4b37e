"""`holdfast.testing.eager`, which runs the jobs of tasks in their sender, without a node."""
