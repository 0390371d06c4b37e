"""A node opens its ports before it has applied its log. After a crash, its tables are behind until then."""

from holdfast_cluster.core.config.loading import load
from holdfast_cluster.node.node import Node
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES, encode_invocation_id
from tests.cluster.ingress.raw_http import connect

PATHS = f"/invocations/{encode_invocation_id(bytes(INVOCATION_ID_BYTES))}/journal", "/deployments"


async def test_a_single_node_reads_no_tables_until_it_has_applied_its_log(tmp_path, monkeypatch):
    while_starting = []

    async def statuses(node):
        async with connect(node.admin.port) as admin:
            return [(await admin.ask("GET", path)).status for path in PATHS]

    async def ask_and_lead(node, lead=Node._lead):
        while_starting.extend(await statuses(node))
        await lead(node)

    monkeypatch.setattr(Node, "_lead", ask_and_lead)
    node = await Node.start(load(None, {}, {"node.data_dir": str(tmp_path), "listen.port_base": 0}))
    try:
        assert (while_starting, await statuses(node)) == ([503, 503], [404, 200])
    finally:
        await node.stop()
