"""Deterministic simulation of a whole cluster: nodes with their logs and processors, an endpoint, and clients.

`holdfast_log.simulation` explains how the simulation works and contains the parts that concern only the log. The rest
is here because the log does not depend on processors, and the simulation needs neither HTTP nor gRPC. The entry points
are `plan_generator.draw_plan`, which turns a seed into a plan, and `world.run`, which turns a plan into a `Verdict`.

::

    clients ─▶ PartitionProcessor ─▶ LogNode ─▶ Wal ─▶ SimulatedDisk            production code is between the
                   │      ▲             └────▶ MemoryNetwork ─▶ other nodes     clients, the disk, the network
                   ▼      │                                                     and the endpoint
            Invoker ─▶ endpoint (programs as data)
"""
