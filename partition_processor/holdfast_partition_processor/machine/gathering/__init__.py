"""Debounce, batches and ``cancel_running``; `model.gathering` describes the mechanism."""
