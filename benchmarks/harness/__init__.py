"""Load generators, measurement and reporting that the benchmark programs share.

The tests and the demo also use `processes`, `cluster` and `client`. The demo runs with only the runtime dependencies,
so these three modules and this one may import nothing else.
"""
