"""A query whose result holds the types of data libraries."""

from fractions import Fraction

from tests.agents.differential.chats import calling

SCRIPT = calling([("sales", {"day": "PROMPT"})])


def query(stage, day):
    import pandas as pd
    from sqlalchemy.engine import result_tuple

    stage.effect(f"query {day}")
    table = pd.DataFrame({"cents": [300, 400], "at": pd.date_range("2026-01-01", periods=2)})
    best = result_tuple(["item", "cents"])(["tea", 400])
    return {
        "table": table,
        "sum": table.cents.sum(),
        "all": table.cents.to_numpy(),
        "best": best,
        "tax": Fraction(1, 5),
    }
