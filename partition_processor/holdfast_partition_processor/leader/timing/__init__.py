"""The clocks, and the timers and schedules that follow them."""
