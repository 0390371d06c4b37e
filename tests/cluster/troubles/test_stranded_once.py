"""Work that waits for code that fits is retried too, but has only one trouble."""

import pytest

from holdfast_cluster.core.troubles.listing import listed
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto.admin_pb2 import Trouble
from holdfast_proto.features.workers import NEWER_FIELD, address_of_version


@pytest.mark.parametrize("kind", [Trouble.BACKING_OFF, Trouble.FAILING])
@pytest.mark.parametrize(
    ("handler", "code", "count"), [("pay", NEWER_FIELD, 1), ("pay", 500, 2), ("ship", NEWER_FIELD, 2)]
)
def test_only_the_retries_of_stranded_work_are_left_out(kind, handler, code, count):
    stranded = Trouble(kind=Trouble.STRANDED, service="shop", handler="pay", address=address_of_version("v1"))
    retried = Trouble(kind=kind, service="shop", handler=handler, failure_code=code, invocations=1)
    kinds = [each.kind for each in listed([retried, stranded], Catalog.of([]))]
    assert (len(kinds), Trouble.STRANDED in kinds) == (count, True)
