"""The shop: ``python -m examples.orders.shop tea coffee`` writes two orders into shop.db."""

from __future__ import annotations

import sqlite3
import sys

from examples.orders.app import placed
from holdfast import outbox


def main(items: list[str]) -> None:
    db = sqlite3.connect("shop.db")
    db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item TEXT)")
    db.executescript(outbox.schema("sqlite"))  # `holdfast outbox` also creates the table if it is missing
    for item in items:
        with db:  # one transaction, so every order gets its invocation
            number = db.execute("INSERT INTO orders (item) VALUES (?)", (item,)).lastrowid
            outbox.send(db, placed[str(number)], item)
        print(f"order {number}: {item}")


if __name__ == "__main__":
    main(sys.argv[1:])
