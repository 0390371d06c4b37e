"""The cluster's id outlasts the deployment that it derives from, also one that an earlier release has registered."""

from holdfast_cluster.core.routing.messages import Deployed
from holdfast_partition_processor.machine.deployments import read_catalog_rows
from holdfast_partition_processor.machine.state_machine import StateMachine
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.cluster.cluster_id import derive_cluster_id
from holdfast_partition_processor.model.log_encoding import decode_batch, encode_batch
from holdfast_partition_processor.tables.memory_store import MemoryStorage


def register(number: int) -> c.RegisterDeployment:
    return c.RegisterDeployment(c.Deployment(f"dp_{number}", f"host:{number}", number, "sdk", 6, 6, services=()))


def test_the_id_is_stored_before_its_deployment_is_removed_but_not_while_an_earlier_release_is_a_peer():
    storage = MemoryStorage()
    machine = StateMachine(storage, 0, 1)
    machine.apply(1, decode_batch(encode_batch(1_000, [register(1), register(2)], version=4)))
    before = read_catalog_rows(storage)
    assert before.cluster_id == 0
    machine.apply(2, decode_batch(encode_batch(1_000, [c.RemoveDeployment("dp_1"), register(3)])))
    after = Deployed.of(2, read_catalog_rows(storage)).registered()
    assert after.cluster_id == derive_cluster_id(before.deployments) != derive_cluster_id(after.deployments)
