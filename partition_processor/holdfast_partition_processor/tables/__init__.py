"""The tables of a partition: overlays in memory, which are periodically written back to LMDB."""
