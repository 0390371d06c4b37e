"""The admin API over HTTP: the routes of Restate's admin API, and additional ones for the web UI."""
