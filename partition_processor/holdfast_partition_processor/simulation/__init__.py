"""The whole simulated world: nodes with their logs and processors, an endpoint that runs handlers, and clients.

`holdfast_log.simulation` says how such a world works, and has what concerns the log alone. The rest lives here, and
not below, because a log knows nothing of processors; and not above, in the cluster, because nothing of HTTP or gRPC is
needed for it. The way in is `drawing.draw_plan`, from a seed to a plan, and `world.run`, from a plan to a `Verdict`.

::

    clients ─▶ PartitionProcessor ─▶ LogNode ─▶ Journal ─▶ SimulatedDisk        production code is between the
                   │      ▲             └────▶ MemoryNetwork ─▶ other nodes     clients, the disk, the network
                   ▼      │                                                     and the endpoint
            Invoker ─▶ endpoint (programs as data)
"""
