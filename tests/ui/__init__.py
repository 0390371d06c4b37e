"""Browser tests. They form a package, so that they run one after another and share one browser."""
