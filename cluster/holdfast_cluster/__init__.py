"""The node: configuration, listeners, routing, and the code that assembles them.

Read `node.node` first: it lists the parts of a node. A request arrives through `http.server` or `node.grpc_server`, is
parsed by `ingress.http_api` or `ingress.grpc_api`, becomes a command in `ingress.ingress`, and goes to the partition
leader that `routing.router` finds. `admin` and `rest` serve operators, and `cli` is the `holdfast` command.
"""
