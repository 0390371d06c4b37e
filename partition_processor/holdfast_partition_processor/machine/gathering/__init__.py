"""Debounce, batches and ``cancel_running``; `model.limits.gathering` describes the mechanism."""
