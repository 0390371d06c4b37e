"""What a restricted token gets does not depend on the values that are hidden from it."""

import pytest

from holdfast_cluster.admin.sql.scan.pages import Filter, value_test
from holdfast_cluster.admin.sql.visibility import Visibility
from holdfast_cluster.core.security.caller import Caller

TABLE = "sys_invocation"
ROW = {"id": "inv_1", "target_service_name": "shop", "status": "completed", "completion_failure": "[418] m"}


def fetch(table, columns, filters):
    """Evaluate the filters on the real values, as a partition does."""
    if all(value_test(table, each)(ROW[each.column]) for each in filters):
        yield [tuple(ROW[name] for name in columns)]


@pytest.mark.parametrize("services", [None, ("shop",), ("sh*",)])
def test_probes_on_either_side_of_a_hidden_value_give_the_same_rows(services):
    view = Visibility(fetch, Caller(services=services, payloads=False), {"shop"})

    def rows(bound):
        pages = view.visible_rows(TABLE, ("id",), (Filter("completion_failure", "<", (bound,)),))
        return [row for page in pages for row in page]

    assert rows("[418] l") == rows("[418] n") == [("inv_1",)]


def test_partitions_get_only_the_filters_of_visible_columns():
    visible, hidden = Filter("status", "=", ("completed",)), Filter("completion_failure", ">", ("[418] l",))
    assert Visibility(fetch, Caller(payloads=False), ()).for_partitions(TABLE, (hidden, visible)) == (visible,)
