"""Load generators, measurement and reporting that the benchmark programs share."""
