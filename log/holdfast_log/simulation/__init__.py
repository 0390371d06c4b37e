"""Deterministic simulation: runs the production code without a real clock, threads, network or disk.

::

    seed ──▶ plan: settings, workload, faults (data)
                │
                ▼          one heap of events by (virtual time, sequence): `VirtualTime`
    world: machines ─ processes ─ the production node, its WAL, its tables
                │            every callback of a process passes `Process.run`, where it may be dead or paused
                ▼
    history: a running hash of all events        checks: invariants, evaluated as events happen

A run is reproducible because time comes from the heap, randomness from one `random.Random` per concern (`chance`), and
nothing depends on addresses, threads or set order. A failure can be shrunk because plan and workload are lists from
which items can be removed, and removing a fault does not change the random numbers of the others.

A killed process leaves its writes in the disk's cache. A machine that loses power keeps what it synced, and a random
part of the rest. Either can happen at any named point (`Process.point`).

This package does not know about partition processors. They are a layer above, and so is the complete simulated world
(`holdfast_partition_processor.simulation`).
"""
