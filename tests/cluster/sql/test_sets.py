"""No table is handed a set that may be empty, and what is added to one changes no answer."""

import pytest

from holdfast_cluster.sql.dialect import for_sqlite
from holdfast_cluster.sql.sets import without_empty_sets


@pytest.mark.parametrize(
    "condition", ["id in ('a', 'b')", "status not in (lower('A'))", "a = 'in (select 1)'", "a = (select 1)", "a)"]
)
def test_lists_stay_as_they_are(condition: str) -> None:
    assert without_empty_sets(f"select 1 from t where {condition}") == f"select 1 from t where {condition}"


def test_a_query_of_ids_gets_one_that_matches_nothing() -> None:
    asked = "select 1 from t where i.id IN /* ( */ (select id from sys_attributes where f(a) in (1) limit 1) and b"
    assert without_empty_sets(asked) == (
        "select 1 from t where i.id IN /* ( */ (SELECT * FROM (select id from sys_attributes where f(a) in (1) limit 1)"
        " UNION ALL SELECT '') and b"
    )


@pytest.mark.parametrize(
    "rest",
    [
        "where id in other",
        "where id in ((select id from sys_logs))",
        "where id in (with a as (select 1) select * from a)",
        "where id in (values (1) except values (1))",
        "where scope in (select scope from sys_invocation)",
        "left join u where not u.id in (select id from sys_logs)",
        "where id in (select id from sys_logs where level in (select 1 where 0))",
    ],
)
def test_of_other_sets_it_cannot_be_said(rest: str) -> None:
    assert without_empty_sets(f"select 1 from t {rest}") is None


@pytest.mark.parametrize(
    "statement",
    [
        "select * from sys_invocation order by modified_at desc limit 100",
        "select i.* from sys_invocation as i where i.attributes ->> 'a' = 'b' order by i.modified_at limit 100",
        "select id from sys_invocation where (target like '%a%' or target_service_name = 'a')",
    ],
)
def test_sets_that_shortcuts_make_are_looked_up_together(statement: str) -> None:
    shortened = for_sqlite(statement)
    assert " IN (SELECT " in shortened
    assert without_empty_sets(shortened) is not None
