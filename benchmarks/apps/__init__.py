"""The apps whose handlers the benchmarks call."""
