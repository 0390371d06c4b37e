"""What the shop has at first, what its customers ask for, and what its tables must hold after their responses."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

import psycopg

from benchmarks.harness.client import Answer

Purchase = dict[str, Any]
PRICES_CENTS = {f"product {number}": 199 + 100 * number for number in range(10)}
CUSTOMERS = [f"customer {number}" for number in range(10)]
DAYS = [f"2030-01-{number + 10}" for number in range(10)]
SCARCE = {410: ("sku", "product 0"), 402: ("customer", CUSTOMERS[0]), 409: ("day", DAYS[0])}
"""By the status of a refusal, the only thing that can run out. It suffices for about a third of those who want it."""
QUANTITY_MAX = 3
PLENTY = 1_000_000_000


class Books:
    def __init__(self, url: str, count: int, seed: int) -> None:
        self._url = url
        draw = random.Random(seed)
        self.purchases: list[Purchase] = [
            {
                "customer": draw.choice(CUSTOMERS),
                "sku": draw.choice(list(PRICES_CENTS)),
                "quantity": draw.randint(1, QUANTITY_MAX),
                "day": draw.choice(DAYS),
            }
            for _ in range(count)
        ]
        self._stock = dict.fromkeys(PRICES_CENTS, PLENTY) | {"product 0": count // 15}
        self._balances = dict.fromkeys(CUSTOMERS, PLENTY) | {CUSTOMERS[0]: count * 40}
        self._slots = dict.fromkeys(DAYS, PLENTY) | {DAYS[0]: count // 35}

    def open(self) -> None:
        with psycopg.connect(self._url) as db, db.cursor() as cursor:
            products = [(sku, cents, self._stock[sku]) for sku, cents in PRICES_CENTS.items()]
            cursor.executemany("INSERT INTO product (sku, price_cents, stock) VALUES (%s, %s, %s)", products)
            cursor.executemany("INSERT INTO customer (name, balance_cents) VALUES (%s, %s)", self._balances.items())
            cursor.executemany("INSERT INTO delivery_day (day, free_slots) VALUES (%s, %s)", self._slots.items())

    def differences(self, responses: Sequence[Answer]) -> dict[str, tuple[set[Any], set[Any]]]:
        """For each subject that is wrong, return the rows that are missing and those that should not exist."""
        orders = []
        for purchase, response in zip(self.purchases, responses, strict=True):
            if response.status == 201:
                orders.append(order := response.json())
                cents = PRICES_CENTS[purchase["sku"]] * purchase["quantity"]
                assert order.items() >= {**purchase, "cents": cents}.items()
            else:
                assert response.status in SCARCE, response
                field, scarce = SCARCE[response.status]
                assert purchase[field] == scarce, (purchase, response)
        differences = {}
        with psycopg.connect(self._url) as db:
            for subject, (query, rows) in self._expected(orders).items():
                expected, found = Counter(rows), Counter(db.execute(query))
                if expected != found:
                    differences[subject] = set(expected - found), set(found - expected)
        return differences

    def _expected(self, orders: list[Purchase]) -> dict[str, tuple[str, list[Any]]]:
        """For each subject, return a query and the rows that it must give."""
        stock, balances, slots = dict(self._stock), dict(self._balances), dict(self._slots)
        for order in orders:
            stock[order["sku"]] -= order["quantity"]
            balances[order["customer"]] -= order["cents"]
            slots[order["day"]] -= 1
        assert min(*stock.values(), *balances.values(), *slots.values()) >= 0, "more was sold than there is"

        def columns(*names: str) -> list[Any]:
            return [tuple(order[name] for name in names) for order in orders]

        return {
            "stock": ("SELECT sku, stock FROM product", list(stock.items())),
            "balances": ("SELECT name, balance_cents FROM customer", list(balances.items())),
            "slots": ("SELECT day::text, free_slots FROM delivery_day", list(slots.items())),
            "orders": (
                "SELECT id, reference::text, customer, sku, quantity, day::text, cents FROM orders",
                columns("id", "reference", "customer", "sku", "quantity", "day", "cents"),
            ),
            "payments": (
                "SELECT reference::text, customer, sum(cents) FROM payment GROUP BY 1, 2 HAVING sum(cents) <> 0",
                columns("reference", "customer", "cents"),
            ),
        }
