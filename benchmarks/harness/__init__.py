"""Load generators, measurement and reporting that the benchmark programs share.

The tests and the demo also use `processes`, `cluster` and `client`. The demo runs without the development tools,
so these three modules and this one may need only the runtime dependencies.
"""
