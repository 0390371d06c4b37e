"""The rows of features that a plain call does not use, such as events, schedules and streams."""
